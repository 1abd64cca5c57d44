"""A record of all consensus messages sent and received, for an audit that trusts no replica.

Enabled by [consensus] capture. Each start of the node writes a new file, named by the boot, so
earlier files are never modified. A record is written before the message takes effect, so it
survives the death of the process, though not of the machine (there is no fsync; the votes
themselves are in the database).

    file    = record*
    record  = length u32 | crc32 of the body u32 | body
    body    = time_ms u64 | direction u8 | peer 32 bytes | data
    data    = a consensus message
            | sequence u64 | epoch u64 | digest 32 bytes | certificate      (DECIDED)

Numbers are big-endian; `peer` is zero if there is no single peer. A process killed during a write
leaves an incomplete record, at which readers stop.
"""

import struct
import zlib
from enum import IntEnum
from pathlib import Path

from shoal.consensus.ledger.certificate import Certificate
from shoal.node.common.clock import now_ms
from shoal.node.settings.node_settings import Settings

FOLDER = "capture"

FRAME = struct.Struct(">II")
BODY = struct.Struct(">QB32s")
DECISION = struct.Struct(">QQ32s")
NOBODY = bytes(32)


class Direction(IntEnum):
    """What happened to the message."""

    RECEIVED = 1
    SENT = 2
    BROADCAST = 3
    DECIDED = 4


class Capture:
    """Appends records to one file."""

    def __init__(self, path: Path) -> None:
        """Create a new file at `path`, and its directory if missing."""
        path.parent.mkdir(exist_ok=True)
        self._file = path.open("xb", buffering=0)

    def write(self, direction: Direction, peer: bytes, data: bytes) -> None:
        """Append one record; the system has it when this returns."""
        body = BODY.pack(now_ms(), direction, peer) + data
        self._file.write(FRAME.pack(len(body), zlib.crc32(body)) + body)

    def decided(self, certificate: Certificate) -> None:
        """Append a decision and its certificate."""
        facts = DECISION.pack(certificate.sequence, certificate.epoch, certificate.digest)
        self.write(Direction.DECIDED, NOBODY, facts + certificate.to_bytes())

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def open_capture(settings: Settings, boot: int) -> Capture | None:
    """Open the record of a node's `boot`-th run, if enabled."""
    if not settings.consensus.capture:
        return None
    return Capture(settings.node.directory / FOLDER / f"{boot:06}.bin")
