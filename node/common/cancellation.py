"""Tell the cancellation of a task from the errors of its gRPC calls, which can hide or mimic it."""

import asyncio


def raise_if_cancelled() -> None:
    """Raise CancelledError if the current task has been cancelled.

    The first read of a bidirectional call drops the cancellation if the call has just failed, so a
    task that retries would never end. Conversely, closing a channel raises CancelledError in tasks
    that were not cancelled.
    """
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError
