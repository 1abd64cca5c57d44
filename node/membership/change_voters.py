"""`shoal promote` and `shoal replace`: keep enough validators, also after losing one.

A change needs the approval of a quorum, so the same command is run on several validators. An
approval counts only in the epoch in which it was signed, and another change may end that epoch, so
each command repeats its approvals until all changes are decided. They take effect in the following
epochs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache, partial
from pathlib import Path

from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.invitations import Invitation, InvitedRole
from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.membership.governance import member_named, own_node, refuse
from shoal.node.membership.issue_invitation import invite_from
from shoal.node.storage.genesis import load_document
from shoal.node.storage.recovery_advice import new_mesh
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.voters import answers, voters

LOOK_S = 1.0
# Attempts to reach a node that responded earlier but does not now.
TRIES = 10
# The reason with which an approval is refused once its change is decided.
_DECIDED = {ChangeKind.PROMOTE: "validator-already", ChangeKind.EXPEL: "not-a-member"}
Report = Callable[[str], None]


def promote_enough(directory: Path, *, report: Report) -> str:
    """Promote eligible members up to a suitable number of validators; raises UserError."""

    async def work() -> str:
        *_, status = await own_node(directory)
        _require_vote(status)
        promoted = voters(status).coming
        if not promoted:
            return (
                f"nothing to do: the validator count is {status.consensus.validators}, and too "
                "few other members are online and eligible to raise it; invite more with `shoal "
                f"invite {directory} --role validator`"
            )
        await _execute(directory, _promotions(promoted), "promote DIR", report)
        names = ", ".join(each[:8] for each in promoted)
        return (
            f"decided: promoting {names}, for a total of "
            f"{status.consensus.validators + len(promoted)} validators"
        )

    return asyncio.run(work())


def replace(
    directory: Path,
    member: str,
    *,
    invited: Callable[[Invitation], None],
    report: Report,
    agrees: bool = False,
) -> str:
    """Expel a lost member and promote another in its place; returns a summary.

    `invited` is called with an invitation if there is no replacement yet, and `agrees` is as in
    `invite_from`. Raises UserError.
    """

    async def work() -> str:
        identity, _, _, status = await own_node(directory)
        if any(each.node_id.startswith(member.lower()) for each in status.evicted):
            return (
                f"{member} is already expelled; to add validators, run: shoal promote {directory}"
            )
        lost = member_named(member, status).hex()
        votes = _require_lost(lost, status, directory)
        if not votes or not voters(status).willing:
            role = InvitedRole.VALIDATOR if votes else InvitedRole.MEMBER
            invited(invite_from(directory, identity, status, role=role, agrees=agrees))
        newcomer = await _successor(directory, lost, report) if votes else ()

        changes = [Change(ChangeKind.EXPEL, bytes.fromhex(lost)), *_promotions(newcomer)]
        await _execute(directory, changes, f"replace DIR {lost[:8]}", report)
        replacement = "".join(
            f", and {each[:8]} will replace it as a validator" for each in newcomer
        )
        return f"{lost[:8]} is expelled{replacement}"

    return asyncio.run(work())


async def _with_retries[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Retry a request while the running node is too busy to respond; raises UnreachableError."""
    for _ in range(TRIES - 1):
        try:
            return await ask()
        except UnreachableError:
            await asyncio.sleep(LOOK_S)
    return await ask()


async def _successor(directory: Path, lost: str, report: Report) -> tuple[str, ...]:
    """Wait for a member that is eligible to become a validator, and vote to admit it if need be.

    The command stands for the approval of one newcomer, which a remaining validator has invited. In
    any other case, the operator must say which one is meant.
    """
    genesis, _ = load_document(directory / "genesis")
    is_strict, chosen = bool(genesis.access and genesis.access.require_approval), ""
    tell = cache(report)
    while True:
        node = await _with_retries(partial(own_node, directory))
        status = node.status
        if willing := voters(status).willing:
            return willing[:1]
        tell("waiting for a new node to join")
        inviters = {status.node_id, *(it.node_id for it in status.peers if it.validator)} - {lost}
        waiting = [each for each in status.applicants if each.may_vote]
        if len(waiting) == 1 and waiting[0].inviter in inviters and not is_strict:
            chosen = chosen or waiting[0].node_id
        for each in waiting:
            who = f"{each.node_id}, which {each.inviter[:8]} has invited"
            if each.node_id != chosen:
                admit = f"shoal admit {directory} {each.node_id}"
                tell(f"{who}, awaits approval; if it is the new node, run: {admit}")
                continue
            tell(f"voting to admit {who}; {status.consensus.quorum} validators must do so")
            change = Change(ChangeKind.ADMIT, bytes.fromhex(chosen))
            await _with_retries(partial(node.vote, change))
        await asyncio.sleep(LOOK_S)


async def _execute(directory: Path, changes: list[Change], command: str, report: Report) -> None:
    """Approve changes until they are decided. `command` is what other validators must run."""
    reported = False
    while True:
        node = await _with_retries(partial(own_node, directory))
        consensus, open_changes = node.status.consensus, []
        for change in changes:
            reason = await _with_retries(partial(node.vote, change))
            if reason == _DECIDED[change.kind]:
                continue
            if reason not in ("", "wrong-epoch"):
                refuse(reason)
            open_changes.append(change)
        if not open_changes:
            return
        if not reported and consensus.quorum > 1:
            report(
                f"this node has approved; {consensus.quorum} of {consensus.validators} validators "
                f"must run: shoal {command}"
            )
        changes, reported = open_changes, True
        await asyncio.sleep(LOOK_S)


def _promotions(members: tuple[str, ...]) -> list[Change]:
    return [Change(ChangeKind.PROMOTE, bytes.fromhex(each)) for each in members]


def _require_vote(status: StatusReply) -> None:
    if status.role != "validator":
        raise UserError(
            "this node is not a validator; run the command on a validator (`shoal peers` lists "
            "them)"
        )


def _require_lost(lost: str, status: StatusReply, directory: Path) -> bool:
    """Return whether a lost member is a validator; raises UserError if it cannot be replaced."""
    _require_vote(status)
    validators = voters(status)
    if validators.spare < 0:
        raise UserError(
            f"{validators.sentence}, so the mesh cannot decide anything; restart the missing "
            f"validators, or create a new mesh from the latest checkpoint: {new_mesh(directory)}"
        )
    found = next((peer for peer in status.peers if peer.node_id == lost), None)
    if found is None:
        raise UserError("a node cannot replace itself; run the command on another validator")
    if answers(found):
        raise UserError(f"{lost[:8]} is still online; stop it before replacing it")
    return found.validator
