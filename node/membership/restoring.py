"""A validator's vote to return to a checkpoint: `shoal restore`, `retrain`, `expel --restore`."""

import asyncio
from pathlib import Path

from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.consensus.ledger.changes import NOBODY, Change, ChangeKind
from shoal.node.common.errors import UserError
from shoal.node.membership.governance import (
    OwnNode,
    approved_text,
    member_named,
    own_node,
    require_validators,
)
from shoal.node.storage.checkpoint_dirs import complete_checkpoint
from shoal.node.storage.checkpoint_heights import checkpoint_directories, ranges
from shoal.node.storage.genesis import load_document
from shoal.node.telemetry.harm_text import checkpoint_name
from shoal.node.telemetry.status_client import StatusReply, newest_height


def restore(directory: Path, height: int) -> str:
    """Vote to continue from this checkpoint; raises UserError."""

    async def work() -> str:
        return await _vote(directory, await own_node(directory), height, NOBODY)

    return asyncio.run(work())


def retrain(directory: Path, member: str) -> str:
    """Vote to suspend a member and to drop its updates; raises UserError."""
    genesis = load_document(directory / "genesis")[0]
    if genesis.budget or (genesis.is_secure and not genesis.recipe.is_exact):
        raise UserError(
            "a mesh with differential privacy or secure delta-log cannot set a member aside; to "
            f"expel it for good and drop its updates, run: shoal expel {directory} MEMBER --restore"
        )

    async def work() -> str:
        status = (node := await own_node(directory)).status
        names = [(status.node, status.node_id), *((it.name, it.node_id) for it in status.peers)]
        ids = {node_id for name, node_id in names if name == member}
        # A member chooses its own name, which could imitate an id.
        is_name = len(ids) == 1 and not any(it.startswith(member) for _, it in names)
        chosen = member_named(ids.pop() if is_name else member, status)
        if any(each.node_id == chosen.hex() and each.is_undone for each in status.harms):
            return f"already decided: the mesh trains without {member}"
        others = status.consensus.members - sum(each.suspended for each in status.harms) - 1
        if genesis.is_secure and others < MEMBERS_MIN:
            raise UserError(
                f"secure aggregation needs {MEMBERS_MIN} members, but only {others} would be left; "
                "add one with `shoal invite`, or create a new mesh without secure aggregation"
            )
        clean = dict(status.restore.clean_heights).get(chosen.hex())
        if clean is None:
            raise UserError(f"the model has no update of {member}")
        return await _vote(directory, node, clean, chosen, ChangeKind.SET_ASIDE)

    done = asyncio.run(work())
    if not genesis.origin:
        return done
    return (
        f"{done}. The mesh started from {genesis.origin[0]}, so whatever the member contributed to "
        "that stays in the model"
    )


def expel(directory: Path, member: str, *, force: bool, restores: bool) -> str:
    """Vote to expel a member, and with `restores` to drop its updates; raises UserError."""

    async def work() -> str:
        status = (node := await own_node(directory)).status
        require_validators(status, force=force)
        expelled = member_named(member, status)
        clean = dict(status.restore.clean_heights).get(expelled.hex())
        if restores and clean is not None:
            return await _vote(directory, node, clean, expelled)
        await node.approve(Change(ChangeKind.EXPEL, expelled))
        if clean is None:
            return approved_text(status)
        return (
            f"{approved_text(status)}. Its updates stay in the model. To return to "
            f"{checkpoint_name(clean)}, the last without them, and train again, run: shoal restore "
            f"{directory} {clean}"
        )

    return asyncio.run(work())


async def _vote(
    directory: Path,
    node: OwnNode,
    height: int,
    member: bytes,
    kind: ChangeKind = ChangeKind.RESTORE,
) -> str:
    status = node.status
    newest, last = newest_height(status), status.restore
    if member == NOBODY and last.number and last.source == height and not last.height:
        return f"already decided: the mesh returns to {checkpoint_name(height)}"
    if height >= newest and member == NOBODY:
        raise UserError(f"the newest checkpoint is {newest}; choose an earlier one")
    _require_stored(directory, height, status)
    await node.approve(Change(kind, member, term=last.number + 1, height=height))
    text = f"{approved_text(status)}. The mesh then returns to {checkpoint_name(height)}"
    if status.HasField("privacy"):
        return f"{text}. The privacy budget that members have spent stays spent"
    if member == NOBODY and last.number and last.source == height:
        return f"{text}, as it already did at checkpoint {last.height}"
    return f"{text}, and trains again from there"


def _require_stored(directory: Path, height: int, status: StatusReply) -> None:
    stored = checkpoint_directories(directory)
    if not height or height in stored:
        return
    if height not in status.archived_heights and not (directory / "archive" / str(height)).is_dir():
        archived = (it.name for it in (directory / "archive").glob("*") if it.name.isdecimal())
        heights = ranges({0, *stored, *map(int, archived)})
        raise UserError(
            f"this node no longer has checkpoint {height}; it has {heights}, and 0 is the initial "
            "model"
        )
    complete_checkpoint(directory / "archive" / str(height))
