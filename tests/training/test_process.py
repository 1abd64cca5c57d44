"""The scheduling of a training process."""

import os
import platform
import re
import threading
from pathlib import Path

import pytest

from shoal.training.process import lengthen_time_slices

KERNEL = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))


def scheduling():
    text = Path("/proc/thread-self/sched").read_text()
    return int(re.search(r"se\.slice\s*:\s*(\d+)", text)[1]), os.nice(0)


@pytest.mark.skipif(
    KERNEL < (6, 12) or not Path("/proc/self/sched").exists(), reason="needs Linux 6.12"
)
def test_only_the_calling_thread_gets_longer_slices_and_it_keeps_its_priority():
    own, found = scheduling(), []

    def train():
        found.append(os.nice(1))
        lengthen_time_slices()
        found.append(scheduling())

    thread = threading.Thread(target=train)
    thread.start()
    thread.join()
    assert found[1] == (100_000_000, found[0])
    assert scheduling() == own
