"""Run one mesh of real daemons on loopback through a sequence of phases. Needs Linux.

    python -m benchmarks.members run hundred
    python -m benchmarks.members run grow=16 measure=120 round=30 grow=48 hold
    python -m benchmarks.members table [--update]      # the Markdown for RESULTS.md

The mesh starts with four validators and rounds of 10 s. Each member trains a model of 262,144
parameters with a NumPy program, and a checkpoint is due every two rounds. The phases are:

    grow=N       start members with `shoal join` and one invitation until there are N
    round=S      set the length of a round to S seconds
    measure=S    measure progress, CPU, memory and traffic for S seconds
    starve=N     N times, leave the daemons almost no CPU for one period, and time the recovery
    churn=N      for N periods, kill and replace a tenth of the members at the start of each
    hold[=S]     print the daemons' process ids and keep running, for S seconds or until Ctrl-C

Each result is appended to the results file as one line of JSON. Use `taskset` to choose the cores.
The scenarios stand for these phases:

"""

import argparse
import logging
import math
import os
import random
import re
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import psutil

from benchmarks.federated.machine import cpu_name
from benchmarks.federated.processes import ROOT, STOP_SIGNALS, exit_on_signals
from benchmarks.federated.results import Result, Results, current_commit
from benchmarks.federated.table import write_tables
from benchmarks.members.mesh import Mesh
from benchmarks.members.phases import Phases
from benchmarks.members.table import table

MARKER = "<!-- generated tables: members -->"
PHASES = ("grow", "round", "measure", "starve", "churn", "hold")
SCENARIOS = {
    "small": "measure=100 grow=16 hold=20 measure=100",
    "forty-eight": "grow=48 hold=20 measure=600",
    "hundred": "round=30 grow=50 fill measure=600",
    "starvation": "grow=24 hold=20 starve=5",
    "replacement": "round=30 grow=50 fill churn=3",
    "all": "small starvation forty-eight round=30 fill measure=600 churn=3",
    # Starting a daemon takes seconds of CPU time, which two busy cores can spare for only a few.
    "fill": "grow=62 grow=76 grow=88 grow=100 hold=70",
}


def parse_phases(words: Sequence[str]) -> list[tuple[str, float]]:
    """Expand scenarios, and return each phase with its number; raises ValueError."""
    phases = []
    for word in words:
        name, _, number = word.partition("=")
        if word in SCENARIOS:
            phases += parse_phases(SCENARIOS[word].split())
        elif word == "hold":
            phases.append((word, math.inf))
        elif name in PHASES and re.fullmatch(r"\d+(\.\d+)?", number) and float(number) > 0:
            phases.append((name, float(number)))
        else:
            raise ValueError(
                f"{word} is neither a scenario nor a phase such as grow=16; see --help"
            )
    return phases


def parser() -> argparse.ArgumentParser:
    """The command line."""
    scenarios = "\n".join(f"    {name:<12} {words}" for name, words in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        description=f"{__doc__}{scenarios}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=("run", "table"))
    add("phases", nargs="*", metavar="PHASE", help="a phase or a scenario")
    results, work = "benchmarks/data/members.jsonl", "runs/members"
    add("--results", type=Path, default=ROOT / results, metavar="FILE", help=f"default: {results}")
    add("--work", type=Path, default=ROOT / work, metavar="FOLDER", help=f"default: {work}")
    add("--seed", type=int, default=0, help="chooses the members that are killed")
    for name, default, text in (
        ("--round", 10, "the initial length of a round"),
        ("--spread", 50, "new members start one second apart, or closer to fit into this time"),
        ("--period", 120, "of starvation and churn"),
        ("--timeout", 300, "the longest wait for members to join or for the mesh to recover"),
    ):
        add(name, type=float, default=default, metavar="S", help=f"{text}; default: {default}")
    add("--update", action="store_true", help="table: also write the tables into RESULTS.md")
    return parser


def machine() -> Result:
    """The hardware, and the cores that the benchmark may use."""
    return {
        "cpu": cpu_name(),
        "cores": sorted(os.sched_getaffinity(0)),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
    }


def run(phases: Sequence[tuple[str, float]], arguments: argparse.Namespace) -> None:
    """Run the phases on a new mesh, and end all its processes whatever happens."""
    began = datetime.now(UTC)
    directory = arguments.work.resolve() / f"{began:%Y%m%d-%H%M%S}"
    mesh = Mesh(directory, round_s=arguments.round)
    chance = random.Random(arguments.seed)
    runner = Phases(mesh, chance, arguments.spread, arguments.period, arguments.timeout)
    context = {"commit": current_commit(), "began": began.isoformat(timespec="seconds")}
    context |= machine() | {"seed": arguments.seed}
    print(f"the nodes and their logs are in {directory}", file=sys.stderr)
    # The programs warn whenever a daemon is slow, which the benchmark causes on purpose.
    logging.getLogger("shoal").setLevel(logging.ERROR)
    exit_on_signals()
    try:
        runner.start()
        for name, number in phases:
            for result in getattr(runner, name)(number):
                load = {"load": round(os.getloadavg()[0], 1)}
                Results(arguments.results).add({"phase": name} | result | context | load)
    finally:
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)
        mesh.close()


def main() -> None:
    """See the top of this file."""
    arguments = parser().parse_intermixed_args()
    if arguments.command == "table":
        print(text := table(Results(arguments.results)))
        if arguments.update:
            write_tables(MARKER, text)
        return
    try:
        phases = parse_phases(arguments.phases or ["all"])
    except ValueError as error:
        parser().error(str(error))
    run(phases, arguments)


if __name__ == "__main__":
    main()
