"""Finds damaged checkpoints on this disk. A starting node sets them aside, and `shoal doctor`
reports them.

Only the newest one is read in full. For the others, the proof and the file sizes are checked.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from shoal.gossip.anchor import Anchor
from shoal.gossip.relay.settled import SettledState
from shoal.node.common.errors import DamagedError
from shoal.node.replication.archive import damaged_in, heights_in
from shoal.node.replication.chunk_store import ChunkDirectory
from shoal.node.storage.certified_checkpoint import CertificateCache, check_state
from shoal.node.storage.checkpoints import model_file, read_chunks
from shoal.node.storage.genesis import Genesis


@dataclass
class DamageReport:
    """newest: the state of the newest intact checkpoint; damaged: what is wrong with the others."""

    newest: tuple[Anchor, SettledState] | None = None
    damaged: dict[int, str] = field(default_factory=dict)


def find_newest(directory: Path, genesis: Genesis, tokenizer: Mapping[str, bytes]) -> DamageReport:
    """Check the complete checkpoints in a node's directory, without changing anything."""
    found, certificates = DamageReport(), CertificateCache(genesis)
    for height in reversed(heights_in(directory / "checkpoints")):
        path = directory / "checkpoints" / str(height)
        place = ChunkDirectory(path, height, 4 * genesis.schema.layout.total)
        try:
            if damaged := place.damaged(certificates.check):
                raise DamagedError(f"{damaged[0].relative_to(path)} is missing or damaged")
            _require_model(path, genesis, tokenizer)
            if found.newest is None:
                found.newest = _read_state(place, certificates, genesis)
        except (OSError, ValueError, DamagedError) as error:
            found.damaged[height] = str(error)
    return found


def damaged_pieces(directory: Path, genesis: Genesis) -> list[Path]:
    """Return the files of old checkpoints that a start deletes, to fetch them again."""
    anchor_bytes = 4 * genesis.schema.layout.total
    return damaged_in(directory / "archive", anchor_bytes, CertificateCache(genesis).check)


def _read_state(
    place: ChunkDirectory, certificates: CertificateCache, genesis: Genesis
) -> tuple[Anchor, SettledState]:
    described = place.description()
    assert described is not None, "it has just been read"
    certified = certificates.check(described)
    outcome = check_state(certified, described.settled, read_chunks(place.path), genesis)
    return outcome.anchor, outcome.settled


def _require_model(path: Path, genesis: Genesis, tokenizer: Mapping[str, bytes]) -> None:
    """Raise DamagedError unless other programs can open the checkpoint as a model."""
    for name, data in {"genesis.json": genesis.document, **tokenizer}.items():
        if (path / name).read_bytes() != data:
            raise DamagedError(f"{name} differs from the mesh's copy")
    for text in path.glob("*.json"):
        if text.name not in tokenizer:
            json.loads(text.read_bytes())
    weights = model_file(path)
    with weights.open("rb") as file:
        header = int.from_bytes(file.read(8), "little")
    if weights.stat().st_size != 8 + header + sum(t.nbytes for t in genesis.schema.saved.tensors):
        raise DamagedError(f"{weights.name} has the wrong size for this model")
