"""The estimate of a run's next checkpoint in a node's status."""

import asyncio
from unittest.mock import Mock

import pytest

from shoal.gossip.rule.run_plan import RunPlan, Span
from shoal.node.daemon import status
from shoal.node.member.cut_history import CutHistory
from shoal.node.settings.run_length import CHECKPOINT_S


@pytest.mark.parametrize(("waited_s", "beyond_s"), [(None, 30), (100, -100)])
def test_the_time_limit_of_a_checkpoint_counts_from_the_first_delta(waited_s, beyond_s):
    async def estimate():
        now, history = asyncio.get_running_loop().time(), CutHistory(dict)
        history.note_pending(now - (waited_s or 0), 0, has_pending=waited_s is not None)
        # Steps take 10 seconds, and three of this round's five are left.
        state = Mock(run_tokens=lambda: 10_000, shards=lambda: {b"me": 1000})
        state.member.cut_history, state.run_span = history, lambda: Span(0, 10_000)
        state.trainer = Mock(ready={"step_tokens": 1}, steps_done=2)
        state.facts = Mock(state="training", sequence=4, began_tokens=0, began_at=now - 320)
        state.facts.evaluations, state.facts.preparing_seconds = {}, 100
        state.model = Mock(tokens=20, has_committed=lambda _: False, run_plan=RunPlan())
        state.model.terms = Mock(tokens=15, members=[b"me"])
        state.model.mesh_now = Mock(local_steps=5, epochs=10)
        return status._run(state).checkpoint_seconds

    assert asyncio.run(estimate()) == pytest.approx(CHECKPOINT_S + beyond_s, rel=0.05)
