"""Emulate members with slower hardware, by suspending their training processes most of the time.

Their daemons keep running, so such members still answer probes and vote.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import cycle

import psutil

from benchmarks.federated.processes import Process

# A slow member trains during one of this many time slices.
SLOWDOWN, SLICE_S = 10, 0.03


@contextmanager
def slowed(nodes: Sequence[Process]) -> Iterator[None]:
    """Slow down these nodes' child processes. They take turns, since they may share a core."""
    is_done = threading.Event()
    children: list[list[psutil.Process]] = [[] for _ in nodes]

    def take_turns() -> None:
        for turn in cycle(range(SLOWDOWN)):
            running = range(turn, len(nodes), SLOWDOWN)
            for index in running:
                _set_running(children[index], True)
            if is_done.wait(SLICE_S):
                return
            for index in running:
                children[index] = nodes[index].children()
                _set_running(children[index], False)

    thread = threading.Thread(target=take_turns)
    if nodes:
        thread.start()
    try:
        yield
    finally:
        is_done.set()
        if nodes:
            thread.join()
        for each in children:
            _set_running(each, True)


def _set_running(processes: Sequence[psutil.Process], runs: bool) -> None:
    for each in processes:
        with suppress(psutil.NoSuchProcess):
            (each.resume if runs else each.suspend)()
