"""A job on real nodes with default settings, and the CPU time that each site spends on it."""

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

import shoal
from shoal.node.common.free_ports import free_ports
from tests.support.processes import status

SHOAL = (sys.executable, "-m", "shoal.node")
JOB, DATASET, POLL_S = "first", "rows", 1.0


def say(*words: object) -> str:
    """Run a command, and return its output."""
    command = [*SHOAL, *map(str, words)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def nodes_in(place: Path) -> list[Path]:
    """Return the node directories of a run."""
    return sorted(each for each in (place / "sites").glob("node*") if each.is_dir())


@contextmanager
def _running(nodes: Sequence[Path]) -> Iterator[list[psutil.Popen]]:
    daemons = []
    try:
        for node in nodes:
            with node.with_suffix(".log").open("ab") as log:
                daemons.append(psutil.Popen([*SHOAL, "run", node], stdout=log, stderr=log))
        yield daemons
    finally:
        for each in daemons:
            each.terminate()
        psutil.wait_procs(daemons, timeout=60)


def _is_linked(jobs: shoal.Jobs, sites: int) -> bool:
    reply = status(jobs.site.settings.node.inspect_listen)
    return reply is not None and sum(it.state == "connected" for it in reply.peers) == sites - 1


def _cpu_s(daemon: psutil.Process) -> float:
    """Return the time of a daemon and of the processes that it has waited for."""
    return float(sum(daemon.cpu_times()[:4]))


def train(place: Path, files: str, sites: int, *settings: str, **options: Any) -> list[float]:
    """Run one job on the sites' `files`, and return each site's CPU seconds, its own version's too.

    The time to start the daemons and to propose the job is not included.
    """
    where = ("--nodes", sites, "--port", free_ports(sites)[0])
    say("init", place / "sites", *where, "--dataset", f"{DATASET}={place / files}", *settings)
    nodes = nodes_in(place)
    all_jobs = [shoal.Jobs(each, notify=lambda note: None) for each in nodes]
    with _running(nodes) as daemons:
        while not _is_linked(all_jobs[0], sites):
            time.sleep(POLL_S)
        all_jobs[0].propose(JOB, dataset=DATASET, **options)
        before = [*map(_cpu_s, daemons)]
        for jobs in all_jobs:
            # Unlike `wait`, this takes next to no time from the nodes.
            while not (jobs.list() and jobs.list()[0]["state"] in ("finished", "failed")):
                time.sleep(POLL_S)
            jobs.wait(JOB)
        while any(each.children() for each in daemons):
            time.sleep(POLL_S)
        return [_cpu_s(each) - start for each, start in zip(daemons, before, strict=True)]
