"""Some schedules with restores and suspensions; `make sim-members` runs more."""

from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation.members.plan import RESTORE_SEEDS, draw_plan
from tests.simulation.members.schedule import simulate

pytestmark = pytest.mark.slow

RULES = ("delta log", "masked delta log", "exact rounds", "masked exact rounds")
STORIES = (
    {"restores": 1, "suspends": True, "readmits": False, "leaves": False},
    {"restores": 2, "suspends": True, "readmits": True, "leaves": False},
    {"restores": 1, "suspends": False, "readmits": False, "leaves": True},
)
SMALL = {"initial_members": 4, "odd": "", "joins": False, "chaos_s": 10, "round_s": 1.0}
# Only the restores are disturbed. With more faults, there would be little training to undo.
MILD = {
    "loss": 0,
    "delay_s": 0.02,
    "crashes": 0,
    "power_cuts": 0,
    "sleeps": 0,
    "away_s": 1,
    "partitions": 0,
    "broken_lines": 0,
}


@pytest.mark.parametrize("rule", RULES)
def test_restores_and_suspensions_are_safe_and_live(rule):
    counts = Counter()
    for number, story in enumerate(STORIES):
        plan = draw_plan(RESTORE_SEEDS + len(RULES) * number + RULES.index(rule))
        assert (plan.masked, bool(plan.strategy)) == ("masked" in rule, "exact" in rule)
        counts += simulate(replace(plan, **SMALL | MILD | story), raises=True).counts
    assert (counts["restores"], counts["suspensions"]) == (4, 2)
    assert counts["restores of trained weights"]
    assert counts["crashes in a restore"] + counts["partitions in a restore"]
