"""python -m tests.simulation.members.scale [--members N ...] [--rounds R] [--training SHARE]

Runs meshes of whole members with CPU costs, each member on a core of its own, until every member
has committed all deltas. Prints what a member and a validator send in their busiest 30 seconds.
The exit status is 1 if a live member is declared dead, or if a member sends more than twice the
control messages of one in the first mesh.
"""

import argparse
import gc
import sys
import time
from collections import Counter
from typing import NamedTuple

import torch

from tests.simulation.members.load import VALIDATORS, Load, LoadedMesh
from tests.simulation.members.sharing import shared_results

ROUND_S = 30.0
# The links come up before the first round ends. All members dial in the same instant, which would
# overload the validators, so the processors are faster until then.
START_S, START_SPEED = 20.0, 100.0
# The rounds that the last deltas may take to be committed everywhere.
LATE_ROUNDS = 5
GROWTH_MAX = 2.0


class Figures(NamedTuple):
    """deltas: in the checkpoints; seconds: until all members held these; member, validator: the
    peak of each figure over the rounds."""

    deltas: int
    seconds: float
    checkpoints: int
    suspicions: int
    deaths: int
    member: Load
    validator: Load


def measure(size, *, rounds=1, training=1.0, seed=1):
    """This share of the members that do not vote trains for some rounds. The validators go on, so
    that the last deltas get their checkpoint in time."""
    with shared_results(), LoadedMesh(size, seed, round_s=ROUND_S) as mesh:
        others, auditor = mesh.initial_members[VALIDATORS:], mesh.auditor
        for number, each in enumerate(others):
            each.rounds = rounds if number < training * len(others) else 0
        expected = {(each.id, 1 + number) for each in others for number in range(each.rounds)}
        mesh.set_speed(START_SPEED)
        mesh.run(START_S)
        mesh.set_speed(1.0)
        periods = []
        while not all(_has_committed(each, expected) for each in mesh.processes()):
            assert len(periods) < rounds + LATE_ROUNDS, "not all deltas are committed everywhere"
            periods.append(mesh.watch(ROUND_S))
        assert len(mesh.processes()) == size, "a member has stopped"
        return Figures(
            deltas=len(auditor.included),
            seconds=mesh.time.now,
            checkpoints=auditor.height,
            suspicions=sum(each.suspicions for each in periods),
            deaths=sum(each.deaths for each in periods),
            member=_peak([each.member for each in periods]),
            validator=_peak([each.validator for each in periods]),
        )


def _peak(loads):
    sent, *others = zip(*loads, strict=True)
    return Load(max(sent, key=Counter.total), *map(max, others))


def _has_committed(process, expected):
    included, settled = process.mesh.auditor.included, process.model.index.settled
    return expected <= included and all(map(settled.is_settled, expected))


def _describe(load):
    kinds = ", ".join(f"{kind} {rate:.2f}" for kind, rate in load.sent.most_common())
    return (
        f"{load.cpu:.1%} of a core; per second {load.frames:.1f} frames, {load.served:.1f} deltas "
        f"and {load.sent.total():.2f} control messages ({kinds})"
    )


def main():
    parser = argparse.ArgumentParser(prog="tests.simulation.members.scale", description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=[16, 100, 1000])
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--training", type=float, default=1.0, metavar="SHARE")
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    torch.set_num_threads(1)
    # Full collections would visit millions of live objects again and again.
    gc.set_threshold(50_000, 20, 1_000_000)
    rates, deaths = [], 0
    for size in given.members:
        began = time.process_time()
        found = measure(size, rounds=given.rounds, training=given.training, seed=given.seed)
        rates.append(found.member.sent.total())
        deaths += found.deaths
        print(
            f"{size:,} members: {found.deltas:,} deltas in {found.checkpoints} checkpoints within "
            f"{found.seconds:.0f} s, {found.suspicions} suspicions, {found.deaths} deaths; "
            f"simulated in {time.process_time() - began:.0f} s\n"
            f"  member:    {_describe(found.member)}\n"
            f"  validator: {_describe(found.validator)}",
            flush=True,
        )
        gc.collect()
    return 1 if deaths or max(rates) > GROWTH_MAX * rates[0] else 0


if __name__ == "__main__":
    sys.exit(main())
