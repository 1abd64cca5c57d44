"""Ends a run early at the request of its programs, by a vote to lower `mesh.rounds`."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from shoal.aggregation.rules.exact import ExactTally
from shoal.consensus.ledger.changes import Change
from shoal.node.daemon.node_state import NodeState
from shoal.node.settings.parameters_in_force import change_to

CHECK_S = 0.05
# A vote is lost if the validators' epoch ends first.
VOTE_AGAIN_S = 2.0
STOPPED = "the programs ended the run early, after round {}"


async def vote_to_stop(state: NodeState, vote: Callable[[Change], None], rounds: int) -> None:
    """Return once the run ends after this many rounds, or another member has trained on."""
    loop, vote_at = asyncio.get_running_loop(), 0.0
    while not 0 < state.mesh.now().rounds <= rounds:
        wanted = replace(state.mesh.now(), rounds=rounds)
        if state.mesh.decided(state.member.replica.ledger) != wanted:
            if _goes_on(state, rounds):
                return
            if loop.time() >= vote_at:
                vote_at = loop.time() + VOTE_AGAIN_S
                vote(change_to(wanted))
        await asyncio.sleep(CHECK_S)
    state.facts.problems[STOPPED.format(rounds)] = None


def _goes_on(state: NodeState, rounds: int) -> bool:
    tally = state.model.tally
    assert isinstance(tally, ExactTally), "only programs with exact rounds may stop"
    conditions = tally.conditions
    has_update = any(each.height == conditions.height for each in tally.updates())
    return has_update or conditions.rounds != rounds
