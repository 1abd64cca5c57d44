"""Some schedules of whole members; `make sim` runs more."""

import os
import subprocess
import sys

import pytest

from tests.simulation.members.mesh import simulate
from tests.simulation.members.mutants import MUTANTS, NODE
from tests.simulation.members.plan import draw_plan

# In the first, members suspect different incarnations of a dead one after a partition. In the
# second, the only member that can send a masked update dies.
FOUND = (300, 397)


@pytest.mark.parametrize("seed", [*range(1, 41), *FOUND])
def test_a_schedule_is_safe_and_live(seed):
    assert simulate(draw_plan(seed), raises=True).counts["heights"] > 0


def test_a_seed_gives_the_same_run_in_another_process():
    command = [sys.executable, "-m", "tests.simulation.members", "--replay", "7"]
    other = os.environ | {"PYTHONHASHSEED": "1"}
    trace = subprocess.check_output(command, cwd=NODE.parent, env=other, text=True).strip()
    assert trace == simulate(draw_plan(7)).trace != simulate(draw_plan(8)).trace


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_mistake_can_be_planted(mutant):
    assert mutant.path.read_text().count(mutant.right) == 1
