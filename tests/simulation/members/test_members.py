"""Some schedules of whole members; `make sim` runs more."""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation.members.mutants import FAR_BEHIND, MUTANTS, ROOT, USUAL
from tests.simulation.members.plan import draw_plan
from tests.simulation.members.schedule import simulate

pytestmark = pytest.mark.slow

FAULTS = ("crashes", "power cuts", "partitions", "broken lines", "sleeps", "torn checkpoints")


def test_schedules_are_safe_and_live_and_hard_enough():
    counts = Counter()
    # Few random plans have a crash that tears a checkpoint.
    torn = [replace(draw_plan(seed), torn=True, crashes=0.004, chaos_s=25) for seed in range(1, 5)]
    for plan in (*map(draw_plan, range(1, 41)), *torn):
        found = simulate(plan, raises=True).counts
        assert found["heights"] > 0
        counts += found
    for what in (*FAULTS, "slanders", "evidence", "expired deltas", "sums"):
        assert counts[what], what


def test_a_member_far_behind_fetches_a_checkpoint():
    plans = (replace(draw_plan(seed), **USUAL | FAR_BEHIND) for seed in range(1, 20))
    assert any(simulate(plan, raises=True).counts["checkpoint.fetched"] for plan in plans)


def test_a_seed_gives_the_same_run_in_another_process():
    command = [sys.executable, "-m", "tests.simulation.members", "--replay", "7"]
    other = os.environ | {"PYTHONHASHSEED": "1"}
    trace = subprocess.check_output(command, cwd=ROOT, env=other, text=True).strip()
    assert trace == simulate(draw_plan(7)).trace != simulate(draw_plan(8)).trace


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_mistake_can_be_planted(mutant):
    assert mutant.path.read_text().count(mutant.right) == 1
