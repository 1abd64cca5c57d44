"""Reads the files of node/daemon/message_capture.py."""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from shoal.node.daemon.message_capture import BODY, DECISION, FOLDER, FRAME, Direction

# A consensus message has at most 1 MiB; a longer record is invalid.
BODY_BYTES_MAX = 2 << 20


@dataclass(frozen=True, slots=True)
class Captured:
    """One record."""

    time_ms: int
    direction: Direction
    peer: bytes
    data: bytes


@dataclass(frozen=True, slots=True)
class CapturedDecision:
    """The data of a DECIDED record."""

    sequence: int
    epoch: int
    digest: bytes
    certificate: bytes


def captures_of(directory: Path) -> list[Path]:
    """Return the records in a node's directory, oldest first."""
    return sorted((directory / FOLDER).glob("*.bin"))


def read_capture(path: Path) -> Iterator[Captured]:
    """Yield the records of one file, up to the first incomplete or damaged one."""
    with path.open("rb") as file:
        while len(header := file.read(FRAME.size)) == FRAME.size:
            size, crc = FRAME.unpack(header)
            if not BODY.size <= size <= BODY_BYTES_MAX:
                return
            body = file.read(size)
            if len(body) != size or zlib.crc32(body) != crc:
                return
            time_ms, direction, peer = BODY.unpack_from(body)
            yield Captured(time_ms, Direction(direction), peer, body[BODY.size :])


def read_decision(data: bytes) -> CapturedDecision:
    """Parse a DECIDED record; raises ValueError if it is too short."""
    if len(data) < DECISION.size:
        raise ValueError("a consensus decision in the capture file is truncated")
    sequence, epoch, digest = DECISION.unpack_from(data)
    return CapturedDecision(sequence, epoch, digest, data[DECISION.size :])
