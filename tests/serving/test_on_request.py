"""Other checkpoints answer when a request names them: proved first, and a few at a time."""

import time
from contextlib import ExitStack
from unittest.mock import MagicMock, Mock

import pytest

from shoal.node.common.memory import MemoryFacts
from shoal.serving.checkpoint_watcher import CheckpointWatcher, LoadedModel
from shoal.serving.errors import RequestError
from shoal.serving.on_request import OnRequest
from shoal.serving.scheduler import Scheduler
from tests.node.event_loop import played_plainly
from tests.node.serving_fixtures import certify


@played_plainly
async def test_the_least_recently_used_model_is_unloaded(tmp_path):
    for height in range(11, 16):
        certify(tmp_path, height)
    opener = Mock(base=tmp_path / "base", side_effect=lambda _: LoadedModel(None, Mock(), None))
    watcher = CheckpointWatcher(tmp_path, trust=None, open_text=opener, clock=time.time)
    current = watcher.first()
    more = OnRequest(watcher, lambda: current)
    assert more.names()[:3] == ["newest", "untuned", "checkpoint-15"]
    assert await more.open("newest") is current
    assert await more.open("checkpoint-../5") is None
    names = ("checkpoint-11", "checkpoint-12", "untuned", "checkpoint-11", "checkpoint-13")
    opened = [await more.open(name) for name in names]
    assert [each.origin.height for each in opened] == [11, 12, 0, 11, 13]
    assert [each.engine.retire.called for each in opened] == [False, True, False, False, False]
    (tmp_path / "checkpoints/14/certificate.bin").write_bytes(b"forged")
    with pytest.raises(RequestError, match="checkpoint-14 cannot be loaded: "):
        await more.open("checkpoint-14")


@played_plainly
async def test_a_model_that_exceeds_the_memory_of_the_container_is_refused(tmp_path, monkeypatch):
    for height in (11, 12):
        certify(tmp_path, height)
    opener = Mock(base=tmp_path / "base", side_effect=lambda _: LoadedModel(None, Mock(), None))
    watcher = CheckpointWatcher(tmp_path, trust=None, open_text=opener, clock=time.time)
    current = watcher.first()
    container = MemoryFacts(total=1 << 40, available=1 << 40, limit=9999)
    monkeypatch.setattr("shoal.node.common.memory.memory_facts", lambda: container)
    with pytest.raises(RequestError, match=r"checkpoint-11 cannot be loaded: .* 0\.0 GiB are free"):
        await OnRequest(watcher, lambda: current).open("checkpoint-11")


def test_a_replaced_model_stays_for_the_requests_that_came_before() -> None:
    scheduler, older = Scheduler(MagicMock(requests_max=1)), MagicMock()
    with ExitStack() as later:
        with scheduler.place():
            with scheduler.place():
                scheduler.retire(older)
                later.enter_context(scheduler.place())
            assert not older.retire.called
        older.retire.assert_called_once()
    scheduler.retire(older)
    assert older.retire.call_count == 2
