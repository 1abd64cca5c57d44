"""The benchmark's emulation of slower hardware."""

import threading
from unittest.mock import Mock

from benchmarks.federated.slow_machines import slowed


def test_slow_members_take_turns_and_are_resumed_at_the_end():
    trainers, has_had_turn = Mock(), threading.Event()
    trainers.second.resume.side_effect = has_had_turn.set
    with slowed([Mock(children=lambda n=n: [n]) for n in (trainers.first, trainers.second)]):
        assert has_had_turn.wait(60)
    calls = [name for name, *_ in trainers.mock_calls]
    assert calls[2:5] == ["first.resume", "first.suspend", "second.resume"]
    assert calls[-2:] == ["first.resume", "second.resume"]
