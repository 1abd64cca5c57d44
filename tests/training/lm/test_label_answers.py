"""An instruction task gets short rounds and a higher learning rate if its answers are labels."""

import asyncio
import json
from collections import Counter

import pytest

from shoal.node.storage.genesis import load_genesis
from shoal.recipe.run_plan import Span
from shoal.training.lm.label_answers import are_labels
from shoal.training.optim.schedule import Schedule
from tests.node.creation.test_create_mesh import make
from tests.recipe.views import order_for
from tests.support.mesh import MadeUpTraining, create_small_mesh, running, until
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

SECURE = {"privacy.mode": "none", "privacy.secure_aggregation": True}


def create(place, answers, flags, deviation=0.2):
    write_base(base := place / "base", {**TINY_MODEL, "initializer_range": deviation})
    for index, own in enumerate(answers):
        rows = ({"prompt": f"Q{n}?", "completion": f"{own[n % len(own)]}."} for n in range(60))
        (place / f"{index}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = str(place / "{index}.jsonl")
    make(place / "mesh", nodes=len(answers), model=base, lora=True, data=data, flags=flags)
    return load_genesis(place / "mesh/node0/genesis")[0]


def orders_of(genesis, size):
    """Return the orders of a member that is alone and of one with a peer, for this much data."""
    return [
        order_for(
            genesis.parameters,
            [size // members] * members,
            genesis.recipe,
            initial_size=genesis.run_plan.initial_size,
            span=Span(0, 1000),
        )
        for members in (1, 2)
    ]


def rates_of(genesis, size):
    return [each.schedule["learning_rate"] for each in orders_of(genesis, size)]


def test_most_answers_must_recur_in_the_pooled_data():
    assert are_labels([Counter(a=5, b=5)] * 2)
    assert not are_labels([Counter(range(60)), Counter(refusal=40)])
    assert not are_labels([Counter(), Counter()])


@pytest.mark.parametrize(
    ("answers", "flags", "may_shorten", "short_rate"),
    [
        (["AB", "CD"], {}, True, 3e-3),
        (["ABCD"] * 2, {}, True, 3e-3),
        (["ABCD"] * 3, SECURE, True, 3e-3),
        (["ABCD"], {"mesh.learning_rate": 1e-3}, True, 1e-3),
        (["ABCD"], {"mesh.local_steps": 5}, False, 1e-3),
        ([range(100, 160)], {}, False, 1e-3),
    ],
)
def test_the_rounds_of_a_new_mesh(tmp_path, answers, flags, may_shorten, short_rate):
    genesis = create(tmp_path, answers, flags)
    assert genesis.parameters.short_rounds == may_shorten
    assert rates_of(genesis, genesis.run_plan.initial_size) == [1e-3, short_rate]


def test_the_rates_do_not_depend_on_the_amount_of_data(tmp_path):
    genesis = create(tmp_path, ["ABCD"], {})
    assert rates_of(genesis, 1000) == [1e-3, 3e-3]
    assert rates_of(genesis, 10**6) == [1e-3, 3e-3]


@pytest.mark.parametrize("flags", [{}, {"mesh.muon_scale": 5}, {"mesh.learning_rate": 1e-3}])
def test_only_the_default_optimiser_and_rate_hold_their_peak(tmp_path, flags):
    schedule = Schedule(**orders_of(create(tmp_path, ["ABCD"], flags), 1000)[1].schedule)
    assert (schedule.at(500) == schedule.learning_rate) == schedule.whiten == (not flags)


def test_small_weights_also_limit_the_rate_of_short_rounds(tmp_path):
    usual, short = rates_of(create(tmp_path, ["ABCD"], {}, deviation=0.02), 10**6)
    assert usual == short < 1e-3


@pytest.mark.parametrize(("members", "steps", "rate"), [(1, 5, 1e-3), (2, 1, 2e-3)])
def test_only_nodes_with_peers_use_short_rounds(tmp_path, monkeypatch, members, steps, rate):
    write_base(base := tmp_path / "base", TINY_MODEL)
    short = {"short_rounds": True, "short_rate_share": 2.0, "learning_rate": 1e-3, "local_steps": 0}
    short["muon_scale"] = 0.0
    homes = create_small_mesh(
        tmp_path, nodes=members, base=base, lora={"rank": 2}, ends=True, epochs=0.01, **short
    )
    size = load_genesis(homes[0] / "genesis")[0].run_plan.initial_size // members
    monkeypatch.setattr(MadeUpTraining, "shard_tokens", lambda _: asyncio.sleep(0, size))

    async def story():
        async with running(homes, rounds=1) as nodes:
            await until(lambda: nodes[0].training.steps, nodes)
            return nodes[0].training

    training = asyncio.run(story())
    assert (training.steps[0], training.schedule["learning_rate"]) == (steps, rate)
    schedule = Schedule(**training.schedule)
    assert schedule.whiten == (members > 1)
    middle, late, end = (
        schedule.at(round(x * schedule.schedule_tokens)) / rate for x in (0.5, 0.8, 1)
    )
    expected = (0.54, 0.11, 0) if members == 1 else (1, 0.47, 0)
    assert (middle, late, end) == pytest.approx(expected, abs=0.02)
