"""Write a checkpoint that was fetched whole, or that follows from the one before and its deltas.

For machines with little memory: the integers lie in a mapped file, which the system writes back
when it needs the memory. Everything here blocks, so call it from a thread.
"""

import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from shoal.aggregation.rules.rule import Deltas, Earlier
from shoal.aggregation.rules.shrinkage import removed_share
from shoal.gossip.anchor import Anchor
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.schema import ModelSchema
from shoal.node.common.errors import PeerError
from shoal.node.network.transfer_messages import Description
from shoal.node.replication.chunk_store import ChunkDirectory
from shoal.node.storage.certified_checkpoint import (
    CertificateCache,
    CertifiedCheckpoint,
    check_state,
    write_checkpoint,
)
from shoal.node.storage.checkpoints import CheckpointStore, read_blobs
from shoal.node.storage.cut_deltas import read_delta_log
from shoal.node.storage.genesis import Genesis


class CheckpointWriter:
    """Checks and writes the checkpoints of one mesh."""

    def __init__(
        self,
        directory: Path,
        genesis: Genesis,
        tokenizer: Mapping[str, bytes],
        certifier: CertificateCache,
    ) -> None:
        """directory: for the checkpoints."""
        self._genesis = genesis
        self._tokenizer = tokenizer
        self._anchor_bytes = 4 * genesis.schema.layout.total
        self.store = CheckpointStore(directory)
        self.certifier = certifier
        # Of any density that a height may have.
        self.frame_bytes_max = genesis.rule.frame_bytes_max()

    def write_fetched(self, part: ChunkDirectory) -> None:
        """Write a checkpoint from its chunks.

        Raises GossipError, ConsensusError or PeerError if it is not what was certified.
        """
        described = _described(part)
        found = self.certifier.check(described)
        anchor = mapped_anchor(part, self._genesis.schema, self.store.directory)
        outcome = check_state(found, described.settled, anchor.data, self._genesis)
        epochs = self.certifier.epochs(described)
        # An archive of an earlier release may include them.
        deltas = None if part.deltas() is None else [*read_blobs(part.delta_log, 1 << 32)]
        write_checkpoint(self.store, found, outcome, self._genesis, self._tokenizer, epochs, deltas)

    def read_cut(self, described: Description, delta_log: Path) -> Deltas:
        """Return the deltas of a checkpoint; raises as `write_next`."""
        record = self.certifier.check(described).record
        return list(read_delta_log(record, delta_log, frame_bytes_max=self.frame_bytes_max))

    def kept_cut(self, height: int) -> Deltas | None:
        """Return the deltas of a checkpoint on this disk; None if they were not kept."""
        place = self.store.path(height)
        if not (place / "deltas.bin").is_file():
            return None
        described = _described(ChunkDirectory(place, height, self._anchor_bytes))
        return self.read_cut(described, place / "deltas.bin")

    def needs_download(self, found: CertifiedCheckpoint) -> bool:
        """Whether the next checkpoint shrinks or restores weights, so its deltas do not suffice."""
        _, index = self._before(found)
        before = index.conditions(index.height)
        return (
            bool(removed_share(before, found.conditions))
            or before.restored != found.conditions.restored
        )

    def _before(self, found: CertifiedCheckpoint) -> tuple[ChunkDirectory, DeltaIndex]:
        height = found.height - 1
        before = ChunkDirectory(self.store.path(height), height, self._anchor_bytes)
        settled = SettledState.from_bytes(_described(before).settled)
        return before, DeltaIndex(self._genesis.mesh_id, settled)

    def write_next(self, described: Description, deltas: Deltas, earlier: Earlier) -> None:
        """Write the checkpoint after the newest one here, from the deltas of its cut.

        Raises GossipError, FrameError, ConsensusError or PeerError if they do not reproduce the
        certified checkpoint.
        """
        found, schema = self.certifier.check(described), self._genesis.schema
        before, index = self._before(found)
        anchor = mapped_anchor(before, schema, self.store.directory)
        outcome = self._genesis.rule.apply_cut(index, anchor, deltas, found.conditions, earlier)
        if outcome.root != found.record.anchor_root:
            raise PeerError(
                "checkpoint-root", "applying the deltas does not reproduce the certified model"
            )
        if outcome.settled.digest != found.settled_digest:
            raise PeerError(
                "checkpoint-settled",
                "applying the checkpoint's deltas does not reproduce its certified list of "
                "processed deltas (settled.bin)",
            )
        epochs = self.certifier.epochs(described)
        blobs = [delta.to_bytes() for delta in deltas]
        write_checkpoint(self.store, found, outcome, self._genesis, self._tokenizer, epochs, blobs)


def mapped_anchor(source: ChunkDirectory, schema: ModelSchema, place: Path) -> Anchor:
    """Return a copy of an anchor, in an unnamed memory-mapped file.

    place: a directory on a disk with enough free space. Raises PeerError if a chunk is missing.
    """
    with tempfile.TemporaryFile(dir=place) as file:
        for number, address in enumerate(_described(source).addresses):
            data = source.read(address)
            if data is None:
                raise PeerError("checkpoint-incomplete", f"chunk {number} is missing")
            file.write(data)
        file.flush()
        return Anchor(schema, np.memmap(file, dtype=np.int32, mode="r+"))


def _described(source: ChunkDirectory) -> Description:
    described = source.description()
    if described is None:
        raise PeerError(
            "checkpoint-incomplete", "the checkpoint was deleted while it was being read"
        )
    return described
