"""Which members share this node's text, and how much of it each of them has.

A document falls to one of those that are present (training/shared_text.py). As in the archive, that
is no member that leaves or has been away for long: others stand in for it.
"""

import asyncio
from collections.abc import Mapping

import structlog

from shoal.node.daemon.status import NodeState
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.replication.handover import leaving

log = structlog.get_logger()

LOOK_S = 1.0


def sharers(me: bytes, text_tokens: int, declared: Mapping[bytes, int]) -> set[bytes]:
    """Return the members that share a text of so many tokens with this one, itself included.

    declared: how much text each member has, by the ledger. That does not say which text; but those
    that share one declare equal parts of it, or while somebody comes, those of a smaller mesh.
    """
    parts = {text_tokens // count for count in range(1, len(declared) + 2)}
    return {me, *(member for member, tokens in declared.items() if tokens in parts)}


async def share_text(state: NodeState, trainer: TrainerProcess) -> None:
    """Deal the text anew whenever somebody comes or goes, until cancelled.

    state: has the size of the whole text, and from now on that of this node's part.
    """
    me, text_tokens = state.node_id, state.shard_tokens
    dealt = [me]
    while True:
        members = state.member.replica.ledger.members
        declared = {member: known.shard_tokens for member, known in members.items()}
        sharing = sharers(me, text_tokens, declared)
        # A part of somebody who is away for a time is still theirs.
        state.shard_tokens = text_tokens // len(sharing)
        present = sharing.difference(state.member.liveness.lost, leaving(state.links), {me})
        if (now := [me, *sorted(present)]) != dealt:
            dealt = now
            log.info("training.text-dealt", members=len(dealt))
            trainer.share_text(dealt)
        await asyncio.sleep(LOOK_S)
