"""The number of CPU threads for training: the operator's choice, or all cores for a large model."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# Smaller models train hardly faster on several cores, which their nodes need for other work.
LARGE_PARAMETERS = 50_000_000
THREADS_MAX = 32
SETTING = "train.threads"
# "QUOTA PERIOD" of a container, in microseconds; the quota is "max" without a limit.
_QUOTA = Path("/sys/fs/cgroup/cpu.max")


def threads_setting(
    settings: Mapping[str, Any], parameters: int, nodes: int = 1
) -> dict[str, object]:
    """Return the entry for node.toml; empty for the default of one thread.

    `settings` are the operator's, by dotted name. `parameters` counts the whole model, even if only
    adapters are trained. `nodes` is the number of nodes that share this machine.
    """
    if SETTING in settings or parameters < LARGE_PARAMETERS:
        return {}
    threads = min(usable_cores() // nodes, THREADS_MAX)
    return {SETTING: threads} if threads > 1 else {}


def usable_cores(quota: Path = _QUOTA) -> int:
    """Return the number of cores that this process may use, at least 1."""
    import psutil

    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    # Two threads of one core compute no faster than one.
    cores = min(allowed or 1, psutil.cpu_count(logical=False) or 1)
    try:
        limit, period = quota.read_text(encoding="ascii").split()
        cores = min(cores, int(limit) // int(period))
    except (OSError, ValueError):
        pass
    return max(1, cores)
