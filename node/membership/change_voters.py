"""`shoal promote` and `shoal replace`: as many voters as a mesh needs, also after one is lost.

A quorum of the voters has to say it, so the same command runs at several of them. An approval
counts only in the epoch in which it was signed, and another change may end that epoch. So each
command repeats its approvals until all changes are decided. They take effect with the next epochs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.invitations import Invitation, InvitedRole
from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.membership.governance import member_named, offer, own_node, refuse
from shoal.node.membership.issue_invitation import invite_from
from shoal.node.membership.membership import approval
from shoal.node.storage.recovery_advice import new_mesh
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.voters import answers, voters

LOOK_S = 1.0
# For a node that has answered before and does not now.
TRIES = 10
# Why an approval is refused once its change is decided.
_DECIDED = {ChangeKind.PROMOTE: "validator-already", ChangeKind.EXPEL: "not-a-member"}
Report = Callable[[str], None]
T = TypeVar("T")


def promote_enough(directory: Path, *, report: Report) -> str:
    """Have as many willing members vote as make a good number; raises UserError."""

    async def work() -> str:
        *_, status = await own_node(directory)
        _require_vote(status)
        coming = voters(status).coming
        if not coming:
            return (
                f"nothing to do: {status.consensus.validators} vote, and too few others answer and "
                f"may vote; invite them with `shoal invite {directory} --role validator`"
            )
        await _execute(directory, _promotions(coming), "promote DIR", report)
        names = ", ".join(each[:8] for each in coming)
        return f"decided: {status.consensus.validators + len(coming)} will vote, also {names}"

    return asyncio.run(work())


def replace(
    directory: Path, member: str, *, invited: Callable[[Invitation], None], report: Report
) -> str:
    """Expel a lost member and have another one vote in its place; returns what was done.

    invited: is given an invitation if nobody can take the place yet. Raises UserError.
    """

    async def work() -> str:
        identity, _, _, status = await own_node(directory)
        if any(each.node_id.startswith(member.lower()) for each in status.evicted):
            return f"{member} is out already; for others to vote: shoal promote {directory}"
        lost = member_named(member, status).hex()
        votes = _require_lost(lost, status, directory)
        if not votes or not voters(status).willing:
            role = InvitedRole.VALIDATOR if votes else InvitedRole.MEMBER
            invited(invite_from(directory, identity, status, role=role))
        newcomer = await _successor(directory) if votes else ()

        changes = [Change(ChangeKind.EXPEL, bytes.fromhex(lost)), *_promotions(newcomer)]
        await _execute(directory, changes, f"replace DIR {lost[:8]}", report)
        instead = "".join(f", and {each[:8]} will vote in its place" for each in newcomer)
        return f"{lost[:8]} is out{instead}"

    return asyncio.run(work())


async def _patiently(ask: Callable[[], Awaitable[T]]) -> T:
    """Ask the running node again where it is too busy to answer; raises UnreachableError."""
    for _ in range(TRIES - 1):
        try:
            return await ask()
        except UnreachableError:
            await asyncio.sleep(LOOK_S)
    return await ask()


async def _successor(directory: Path) -> tuple[str, ...]:
    """Wait for a member that can vote in the place of another."""
    while True:
        *_, status = await _patiently(lambda: own_node(directory))
        if willing := voters(status).willing:
            return willing[:1]
        await asyncio.sleep(LOOK_S)


async def _execute(directory: Path, changes: list[Change], command: str, report: Report) -> None:
    """Approve changes until they are decided. command: what the others have to run too."""
    has_said = False
    while True:
        identity, mesh_id, address, status = await _patiently(lambda: own_node(directory))
        consensus, open_changes = status.consensus, []
        for change in changes:
            operation = approval(identity, mesh_id, consensus.epoch, change)
            reason = await _patiently(partial(offer, address, identity, operation))
            if reason == _DECIDED[change.kind]:
                continue
            if reason not in ("", "wrong-epoch"):
                refuse(reason)
            open_changes.append(change)
        if not open_changes:
            return
        if not has_said and consensus.quorum > 1:
            report(
                f"approved here; {consensus.quorum} of {consensus.validators} validators have to "
                f"run it: shoal {command}"
            )
        changes, has_said = open_changes, True
        await asyncio.sleep(LOOK_S)


def _promotions(members: tuple[str, ...]) -> list[Change]:
    return [Change(ChangeKind.PROMOTE, bytes.fromhex(each)) for each in members]


def _require_vote(status: StatusReply) -> None:
    if status.role != "validator":
        raise UserError("this node has no vote; run the command at one that has (`shoal peers`)")


def _require_lost(lost: str, status: StatusReply, directory: Path) -> bool:
    """Return whether a lost member votes; raises UserError if it cannot or need not be replaced."""
    _require_vote(status)
    seen = voters(status)
    if seen.spare < 0:
        raise UserError(
            f"{seen.sentence}, so nothing can be decided; start the others again, or found a new "
            f"mesh with what this one has learned: {new_mesh(directory)}"
        )
    found = next((peer for peer in status.peers if peer.node_id == lost), None)
    if found is None:
        raise UserError("this is the node itself; run the command at another one")
    if answers(found):
        raise UserError(f"{lost[:8]} answers, so it is not lost; stop it first")
    return found.validator
