"""Cancel tasks, and tell a cancellation from the errors of gRPC calls, which can mimic it."""

import asyncio
from typing import Any


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait for their end, ignoring their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def raise_if_cancelled() -> None:
    """Raise CancelledError if the current task has been cancelled.

    The first read of a bidirectional call drops the cancellation if the call has just failed, so a
    task that retries would never end. Conversely, closing a channel raises CancelledError in tasks
    that were not cancelled.
    """
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError
