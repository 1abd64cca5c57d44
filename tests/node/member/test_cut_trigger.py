"""When a finite run with slow rounds gets a checkpoint."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shoal.node.member import cut_trigger
from shoal.node.member.cut_history import CutHistory
from shoal.node.member.procedures import Procedures
from shoal.node.settings.run_length import CHECKPOINT_S

ME = b"me"


@pytest.mark.parametrize("idle_s", [5, 1000])
def test_the_time_before_a_delta_does_not_count_as_waiting(monkeypatch, idle_s):
    monkeypatch.setattr(cut_trigger, "run_tokens", lambda *_: 1000)
    model = Mock(height=0, tokens=0, terms=SimpleNamespace(tokens=0, members=[ME]))
    model.index.pending_count, model.tally.why_due.return_value = 0, ""
    model.index.pending_of.return_value, model.tally.deltas_per_cut.return_value = 0, 8
    replica = Mock(ledger=Mock(members=[ME], height=0), validators=Mock(keys=[ME], quorum=1))
    run, due = Procedures(), []
    run.start(
        cut_trigger.watch_for_cuts(
            run,
            me=ME,
            model=model,
            training=Mock(round_s=60.0),
            replica=replica,
            liveness=Mock(),
            cut_history=CutHistory(dict),
            vote=lambda _: due.append(run.now),
        )
    )
    for run.now in range(idle_s + 200):
        if run.now == idle_s:
            model.index.pending_count = model.tokens = 1
        run.resume()
    assert not run.drain()
    assert due[0] == pytest.approx(idle_s + CHECKPOINT_S, abs=2)
