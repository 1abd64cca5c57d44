"""Decides when a checkpoint is due, by checking the pending deltas several times per second.

This only starts the search for a cut that a quorum can check (consensus/attest.py), so nodes may
disagree, and it may depend on the local clock.
"""

import asyncio
from collections.abc import Callable, Collection

from shoal.node.daemon.consensus_driver import ConsensusDriver
from shoal.node.daemon.cut_history import CutHistory
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.settings import run_length

LOOK_S = 0.2
# After QUIET_S seconds without a new delta, the pending ones get a cut of their own.
QUIET_S = 4.0


async def watch_for_cuts(
    *,
    model: SharedModel,
    consensus: ConsensusDriver,
    round_s: Callable[[], float],
    cut_history: CutHistory,
    away: Callable[[], Collection[bytes]],
    length: Callable[[], int],
) -> None:
    """Notify the attestor when a checkpoint is due, until cancelled.

    round_s: how long a round takes here, 0 if none is to come. away: returns the members that do
    not respond. length: of the run, as in run_length.py."""
    loop = asyncio.get_running_loop()
    pending, since = 0, loop.time()
    height, committed_at = model.height, loop.time()
    members, until_height = set(model.terms.members), 0
    while True:
        await asyncio.sleep(LOOK_S)
        replica, now = consensus.replica, loop.time()
        if set(replica.ledger.members) != members:
            # A checkpoint contains the list of members who train; the last one may have been in
            # progress when the members changed.
            members, until_height = set(replica.ledger.members), model.height + 1
        count = len(model.index.pending())
        if count != pending:
            pending, since = count, now
        if model.height != height:
            height, committed_at = model.height, now
        rounds = model.tally.deltas_wanted(model.mesh_now)
        coming = model.height + 1
        pending_of = {each: model.index.pending_of(each) for each in replica.validators.keys}
        quorum = replica.validators.quorum
        cut_history.watch(now, coming, pending_of, quorum=quorum, rounds_wanted=rounds)
        quiet_s = max(QUIET_S, 4 * round_s())
        quiet = quiet_s if now - since > quiet_s else None
        why = model.tally.why_due(model.mesh_now, pending_of, quorum, away(), quiet)
        why = why or run_length.why_due(
            length(),
            committed=model.terms.tokens,
            tokens=model.tokens,
            waited_s=now - committed_at,
            quiet_s=now - since,
        )
        if not why and members != set(model.terms.members) and model.height <= until_height:
            why = "the members had changed"
        if why and model.height == replica.ledger.height:
            cut_history.due(now, coming, why)
            consensus.cut_due(coming)
