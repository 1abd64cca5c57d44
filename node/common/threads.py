"""Run blocking work beside an event loop: in its own thread, or in one that keeps the order.

The standard library waits for its pools when a program ends, so a hanging disk or resolver would
keep it alive. And asyncio's `run_in_executor` takes 85 us per call because of a second future with
its own lock; this takes 26 us, and consensus waits for it three times per operation.
"""

import asyncio
import queue
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any


async def aside[T](work: Callable[[], T], timeout_s: float | None) -> T:
    """Run blocking work in a daemon thread, which does not keep the program alive; raises
    TimeoutError.

    timeout_s: None for no limit.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    threading.Thread(target=_run, args=(work, future), daemon=True, name="aside").start()
    async with asyncio.timeout(timeout_s):
        return await future


_Call = tuple[Callable[[], Any], "asyncio.Future[Any]"]


class OneThread:
    """Runs calls one at a time, in order."""

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._closed = False
        # A daemon thread, which does not keep a process alive that never calls `close`.
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def run[T](self, work: Callable[[], T]) -> Awaitable[T]:
        """Run `work`; awaiting the result returns its value or raises its exception.

        It runs even if the awaiting task is cancelled. Raises RuntimeError after `close`.
        """
        if self._closed:
            raise RuntimeError(f"{self._thread.name} is closed")
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((work, future))
        return future

    def close(self) -> None:
        """Finish queued calls, then end the thread."""
        self._closed = True
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            _run(*call)


def _run[T](work: Callable[[], T], future: asyncio.Future[T]) -> None:
    """Do the work in this thread, and pass its outcome to the future's event loop."""

    def settle(how: Callable[[Any], None], what: object) -> None:
        if not future.done():
            how(what)

    try:
        outcome = partial(settle, future.set_result, work())
    except BaseException as error:  # Raised in the waiting task.
        outcome = partial(settle, future.set_exception, error)
    # If the loop is closed, nothing waits for the result.
    with suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(outcome)
