"""Tracks which members share this node's dataset, and how much of it each one trains on.

Each document is assigned to one of the members that are present (training/lm/shared_corpus.py). As
in the archive, members that are leaving or have long been unreachable are skipped.
"""

from collections.abc import Mapping

import structlog

from shoal.node.common.signals import Watch
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.replication.handover import leaving

log = structlog.get_logger()

# No signal tells that a member has been unreachable for long, or that its farewell has expired.
LOOK_S = 10.0


def sharers(me: bytes, text_tokens: int, declared: Mapping[bytes, int]) -> set[bytes]:
    """Return the members that share this node's dataset of `text_tokens` tokens, including itself.

    `declared` holds each member's data size from the ledger. It does not identify the dataset, but
    members that share one declare equal parts of it. While a member is joining, they may still
    declare the parts of a smaller mesh.
    """
    parts = {text_tokens // count for count in range(1, len(declared) + 2)}
    return {me, *(member for member, tokens in declared.items() if tokens in parts)}


async def share_text(state: NodeState, trainer: TrainerProcess) -> None:
    """Reassign the documents whenever a member joins or leaves, until cancelled.

    `state.shard_tokens` starts as the size of the whole dataset, and becomes that of this node's
    part.
    """
    me, text_tokens = state.node_id, state.shard_tokens
    assigned, watch = [me], Watch(state.ledger_changed, state.links.changed)
    while True:
        sharing = sharers(me, text_tokens, state.shards())
        # A member that is only briefly unreachable keeps its part.
        state.shard_tokens = text_tokens // len(sharing)
        present = sharing.difference(state.member.liveness.lost, leaving(state.links), {me})
        if (now := [me, *sorted(present)]) != assigned:
            assigned = now
            log.info("training.text-dealt", members=len(assigned))
            trainer.share_text(assigned)
        await watch.wait(LOOK_S)
