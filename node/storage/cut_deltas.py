"""The delta log of a cut: its signed deltas, in order (deltas.bin of a checkpoint).

A log fetched from another member is checked against the certified cut before it is kept: each delta
by its id in the record, and by its sender's signature, which a later audit needs.
"""

from collections.abc import Iterator
from pathlib import Path

from shoal.consensus.ledger.records import Checkpoint, CheckpointRecord, parse_operation
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import verify
from shoal.node.network.transfer_messages import Description
from shoal.node.storage.checkpoints import read_blobs


def check_delta_log(described: Description, path: Path, *, frame_bytes_max: int) -> None:
    """Raise PeerError or GossipError unless the file is the log of this certified cut."""
    operation = parse_operation(described.operation)
    assert isinstance(operation, Checkpoint), "the description must be that of a checkpoint"
    for delta in read_delta_log(operation.record, path, frame_bytes_max=frame_bytes_max):
        delta.require_signature(verify)


def read_delta_log(
    record: CheckpointRecord, path: Path, *, frame_bytes_max: int
) -> Iterator[Delta]:
    """Yield the deltas of a certified cut, their signatures unchecked; raises as above."""
    named = iter(record.cut)
    for blob in read_blobs(path, BLOB_OVERHEAD_BYTES + frame_bytes_max):
        delta = Delta.from_bytes(blob, frame_bytes_max=frame_bytes_max)
        entry = next(named, None)
        if entry is None or delta.header.id != entry.delta_id:
            raise PeerError(
                "delta-log",
                "the deltas in deltas.bin do not match the checkpoint's list of deltas",
            )
        yield delta
    if next(named, None) is not None:
        raise PeerError("delta-log", "deltas.bin is missing deltas that the checkpoint lists")
