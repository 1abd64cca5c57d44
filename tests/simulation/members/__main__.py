"""python -m tests.simulation.members [--seed N] [--schedules M] [--jobs J] [--replay SEED]

Runs schedules of whole members, and prints those that fail and what happened in all of them.
Half as many again have exact rounds, unless --exact gives their number.
Another half have restores and suspensions, unless --restores gives their number.
Another half have sliced rounds, some with liars, unless --sliced gives their number, and as
many have them without secure aggregation.
--replay runs one, and shows its log and the traceback if it fails.
"""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import torch

from tests.simulation.members.plan import (
    CLEAR_SLICED_SEEDS,
    EXACT_SEEDS,
    RESTORE_SEEDS,
    SLICED_SEEDS,
    draw_plan,
)
from tests.simulation.members.schedule import simulate


def main():
    parser = argparse.ArgumentParser(prog="tests.simulation.members", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--schedules", type=int, default=100)
    parser.add_argument("--exact", type=int)
    parser.add_argument("--restores", type=int)
    parser.add_argument("--sliced", type=int)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--replay", type=int, metavar="SEED")
    given = parser.parse_args()
    if given.replay is not None:
        print(simulate(draw_plan(given.replay), raises=True).trace)
        return 0
    began, counts, failures = time.monotonic(), Counter(), 0
    exact = given.schedules // 2 if given.exact is None else given.exact
    seeds = [given.seed + each for each in range(given.schedules)]
    seeds += [EXACT_SEEDS + given.seed + each for each in range(exact)]
    restores = given.schedules // 2 if given.restores is None else given.restores
    seeds += [RESTORE_SEEDS + given.seed + each for each in range(restores)]
    sliced = given.schedules // 2 if given.sliced is None else given.sliced
    for first in SLICED_SEEDS, CLEAR_SLICED_SEEDS:
        seeds += [first + given.seed + each for each in range(sliced)]
    with ProcessPoolExecutor(given.jobs, get_context("spawn"), torch.set_num_threads, (1,)) as pool:
        for seed, result in zip(seeds, pool.map(simulate, map(draw_plan, seeds)), strict=True):
            counts += result.counts
            if result.failure:
                failures += 1
                print(f"--replay {seed}: {result.failure}", flush=True)
    print(", ".join(f"{name} {count:,}" for name, count in sorted(counts.items())))
    print(f"{len(seeds):,} schedules, {failures} failed, {time.monotonic() - began:.0f} s")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
