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
from shoal.jobs.view import has_ended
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


@contextmanager
def consortium(
    place: Path, files: str, sites: int, *options: str
) -> Iterator[tuple[list[shoal.Jobs], list[psutil.Popen]]]:
    """Run nodes that accept each other's jobs on their `files`. `options` are for `shoal init`."""
    where = ("--nodes", sites, "--port", free_ports(sites)[0])
    say("init", place / "sites", *where, "--dataset", f"{DATASET}={place / files}", *options)
    all_jobs = [shoal.Jobs(each, notify=lambda note: None) for each in nodes_in(place)]
    with _running(nodes_in(place)) as daemons:
        while not _is_linked(all_jobs[0], sites):
            time.sleep(POLL_S)
        yield all_jobs, daemons


def train(place: Path, files: str, sites: int, *settings: str, **options: Any) -> list[float]:
    """Run one job, and return each site's CPU seconds, including those for its own version.

    The time to start the daemons and to propose the job is not included.
    """
    with consortium(place, files, sites, *settings) as (all_jobs, daemons):
        all_jobs[0].propose(JOB, dataset=DATASET, **options)
        before = [*map(_cpu_s, daemons)]
        for jobs in all_jobs:
            # Unlike `wait`, this takes next to no time from the nodes.
            while not any(map(has_ended, jobs.list())):
                time.sleep(POLL_S)
            jobs.wait(JOB)
        while any(each.children() for each in daemons):
            time.sleep(POLL_S)
        return [_cpu_s(each) - start for each, start in zip(daemons, before, strict=True)]
