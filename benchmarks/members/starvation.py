"""Take the CPU away from processes: lower their priority, and run busy processes beside them.

All must be in one session, because Linux applies nice values only within one.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import psutil

# Beside 16 busy processes, a thread with nice 19 gets at most 0.09% of their core.
BUSY_PER_CORE, STARVED_NICE = 16, 19
# A busy process ends at its deadline even if the benchmark has been killed.
BUSY_LOOP = """
import os, sys, time
os.sched_setaffinity(0, [int(sys.argv[1])])
end = float(sys.argv[2])
while time.monotonic() < end:
    pass
"""


def starve(processes: Iterable[psutil.Process], seconds: float) -> None:
    """Occupy the cores that this process may use, so that `processes` get almost none of them."""
    end = time.monotonic() + seconds
    with ExitStack() as stack:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                stack.enter_context(_lowest_priority(process))
        for core in [*os.sched_getaffinity(0)] * BUSY_PER_CORE:
            command = [sys.executable, "-I", "-S", "-c", BUSY_LOOP, str(core), str(end)]
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        time.sleep(max(0, end - time.monotonic()))


@contextmanager
def _lowest_priority(process: psutil.Process) -> Iterator[None]:
    """Only root may restore a priority. Otherwise it stays low, which is harmless on idle cores."""
    # On Linux, each thread has its own value.
    usual, before = process.nice(), {}
    for thread in process.threads():
        with suppress(ProcessLookupError):
            before[thread.id] = os.getpriority(os.PRIO_PROCESS, thread.id)
            os.setpriority(os.PRIO_PROCESS, thread.id, STARVED_NICE)
    try:
        yield
    finally:
        with suppress(PermissionError, psutil.NoSuchProcess):
            for thread in process.threads():
                with suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, thread.id, before.get(thread.id, usual))
