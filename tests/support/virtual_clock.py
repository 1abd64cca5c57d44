"""An event loop whose clock skips the time in which nodes only wait for their rounds and timeouts.

The simulator's clock does the same, but has no sockets and no threads. Here time is skipped only
while every thread of the process sleeps, so a busy machine makes no timeout expire early. It does
not suit tests that wait for other processes.
"""

import asyncio
import os
import selectors
import threading
from contextlib import suppress
from pathlib import Path

TASKS = Path("/proc/self/task")
# After each real pause, the clock skips at most this much. gRPC's own timers, such as that for
# reconnecting, stay real, and must not seem endless.
PAUSE_S, SKIP_S = 0.01, 0.05


def _do_other_threads_sleep():
    for thread in {*os.listdir(TASKS)} - {str(threading.get_native_id())}:
        with suppress(OSError):
            if (TASKS / thread / "stat").read_bytes().rpartition(b") ")[2][:1] != b"S":
                return False
    return True


class _SkippingSelector(selectors.DefaultSelector):
    skipped_s = 0.0

    def select(self, timeout=None):
        if timeout is None or timeout <= PAUSE_S:
            return super().select(timeout)
        if events := super().select(PAUSE_S):
            return events
        # A thread may have handed over its result just before it fell asleep.
        if _do_other_threads_sleep() and not (events := super().select(0)):
            self.skipped_s += min(timeout - PAUSE_S, SKIP_S)
        return events


class SkippingLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self):
        return super().time() + self._skipping.skipped_s


def new_event_loop():
    """Return such a loop for a test itself, and an ordinary one for a command in a thread."""
    is_test = threading.current_thread() is threading.main_thread()
    return SkippingLoop() if is_test and TASKS.exists() else asyncio.SelectorEventLoop()
