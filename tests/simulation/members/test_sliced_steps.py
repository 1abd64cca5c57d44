"""A crash or a partition at each step of a sliced round."""

from itertools import product

import pytest

from tests.aggregation.sliced.liars import WITHHOLDS
from tests.simulation.members.plan import Plan
from tests.simulation.members.schedule import simulate

pytestmark = pytest.mark.slow

# The tag of each step's message, and the lie that makes a round reach that step.
STEPS = {
    "K": "",
    "H": "",
    "S": "",
    "W": WITHHOLDS,
    "C": "",
    "R": "slice",
    "E": "mask",
    "P": "mask and evidence",
}


@pytest.mark.parametrize("fault", ["crashes", "partitions"])
@pytest.mark.parametrize(("step", "masked"), [*product(STEPS, [True]), *product("KHSC", [False])])
def test_a_round_survives_a_fault_at_each_step(step, fault, masked):
    plan = Plan(
        seed=ord(step),
        initial_members=4,
        strategy="fedavg",
        masked=masked,
        sliced=True,
        liars=int(bool(STEPS[step])),
        lie=STEPS[step],
        deadline_s=2.0,
        away_s=4.0,
        ambush=(step.encode(), fault),
    )
    assert simulate(plan, raises=True).counts[fault] == 2
