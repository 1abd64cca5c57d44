"""The startup checks of `shoal run`, applied to a stopped node (`shoal doctor`).

They are the same functions but read-only: what a start would repair is a warning here.
"""

from collections.abc import Mapping
from pathlib import Path

from shoal.cli.doctor.findings import Finding, fine, from_error, warning
from shoal.node.common.errors import UserError
from shoal.node.replication.damage import damaged_pieces, find_newest
from shoal.node.storage.genesis import Genesis, load_genesis
from shoal.node.storage.vote_memory import check_memory


def judge_votes(directory: Path) -> Finding:
    """Whether the node still has the votes that it signed."""
    try:
        boots = check_memory(directory / "safety.db")
    except UserError as error:
        return from_error("votes", error, "start the node again and read the error that it prints")
    starts = "1 start" if boots == 1 else f"{boots} starts"
    return fine("votes", f"intact after {starts}" if boots else "the node has never been started")


def judge_genesis(directory: Path) -> Finding:
    """Whether the genesis is complete."""
    try:
        genesis, _, _ = load_genesis(directory / "genesis")
    except UserError as error:
        return from_error("genesis", error, "copy the genesis directory of another member")
    size = genesis.schema.layout.total
    model = "without a model" if genesis.has_no_model else f"a model of {size:,} parameters"
    return fine("genesis", f"mesh {genesis.mesh_id.hex()[:16]}, {model}")


def judge_checkpoints(directory: Path, genesis: Genesis, tokenizer: Mapping[str, bytes]) -> Finding:
    """Whether the checkpoints on this disk are what was certified."""
    found = find_newest(directory, genesis, tokenizer)
    if found.damaged:
        height, why = max(found.damaged.items())
        return warning(
            "checkpoints",
            f"{directory / 'checkpoints' / str(height)} is damaged ({why})",
            "start the node; it moves the checkpoint to checkpoints/damaged and rebuilds or "
            "downloads it",
        )
    if pieces := damaged_pieces(directory, genesis):
        return warning(
            "checkpoints",
            f"{len(pieces)} chunks of old checkpoints are damaged, such as {pieces[0]}",
            "start the node; it deletes them and downloads them again from other members",
        )
    return fine("checkpoints", "intact" if found.newest is not None else "none yet")
