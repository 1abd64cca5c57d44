"""The daemon adapts a model after a job, and neither holds up another job nor gives up unasked."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from shoal.jobs.core.board import Board
from shoal.jobs.own import adapting
from shoal.node.storage.own_versions import read_comparison


def large_job(name):
    proposal = SimpleNamespace(is_large=True)
    job = SimpleNamespace(id=name, name=name, is_active=False, proposal=proposal)
    job.is_active_at = lambda site, departed: job.is_active
    return job


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    """A board with a finished job and a later one, and the exit codes of the started processes."""
    board = Board(SimpleNamespace(id="me"), None, lambda: SimpleNamespace(departed=()))
    board.jobs = {name: large_job(name) for name in ("done", "later")}
    entry, processes = tmp_path / "own" / "root", []

    async def process(site, job):
        processes.append(asyncio.get_running_loop().create_future())
        return await processes[-1]

    monkeypatch.setattr(adapting, "_process", process)
    monkeypatch.setattr(adapting, "unadapted", lambda *_: not read_comparison(entry) and tmp_path)
    monkeypatch.setattr(adapting, "entry_of", lambda model: entry)
    return board, entry, processes


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def test_a_later_job_goes_first_and_a_killed_process_is_reported(daemon):
    board, entry, processes = daemon

    async def life():
        task = asyncio.create_task(adapting.adapt_after(board, board.jobs["done"]))
        await until(lambda: processes)
        board.jobs["later"].is_active = True
        board.changed.notify()
        await until(processes[0].cancelled)
        await asyncio.sleep(0.1)
        assert len(processes) == 1
        board.jobs["later"].is_active = False
        board.changed.notify()
        await until(lambda: len(processes) == 2)
        processes[1].set_result(-9)
        await task

    asyncio.run(life())
    found = read_comparison(entry)
    assert found.state == "failed" and "ended by signal 9" in found.text


def test_a_daemon_that_stops_records_no_failure(daemon):
    board, entry, processes = daemon

    async def life():
        task = asyncio.create_task(adapting.adapt_after(board, board.jobs["done"]))
        await until(lambda: processes)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(life())
    assert read_comparison(entry) is None


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "in the way"])
def test_a_new_process_takes_over_from_the_one_that_trained(daemon, monkeypatch, is_killed):
    board, entry, processes = daemon
    monkeypatch.setattr(adapting, "_exit_code", lambda process, site, job: process)

    async def life():
        trainer, context, ended = asyncio.get_running_loop().create_future(), AsyncExitStack(), []
        context.callback(ended.append, trainer)
        begun = adapting.AdaptingTrainer(trainer, context)
        task = asyncio.create_task(adapting.adapt_after(board, board.jobs["done"], begun))
        await asyncio.sleep(0.1)
        assert not (processes or ended)
        if is_killed:
            trainer.set_result(-9)
        board.jobs["later"].is_active = not is_killed
        board.changed.notify()
        await until(lambda: ended)
        board.jobs["later"].is_active = False
        board.changed.notify()
        await until(lambda: processes)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(life())
    assert read_comparison(entry) is None
