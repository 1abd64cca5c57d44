"""The log says the sentence of `shoal status` when it matters, and not every few seconds."""

from unittest.mock import Mock

import pytest

from shoal.node.daemon import state_log
from shoal.node.telemetry.mesh_state import mesh_state
from tests.node.event_loop import played_plainly
from tests.node.fake_node import example_reply


@played_plainly
async def test_each_change_of_tone_is_said_once(monkeypatch):
    monkeypatch.setattr(state_log, "LOOK_S", 0)
    monkeypatch.setattr(state_log, "log", log := Mock())
    well, ill = example_reply(), example_reply()
    well.consensus.quorum = 1
    with pytest.raises(EOFError):
        await state_log.log_state(Mock(side_effect=[well, well, ill, ill, well, EOFError]))
    said = [call.kwargs["what"] for call in log.info.call_args_list]
    assert said == [mesh_state(each).sentence for each in (well, ill, well)]
