"""With `mesh.warmup_local_steps`, a run starts with short, synchronous rounds and small batches."""

import asyncio
from collections import defaultdict

import pytest

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.node.storage.audit import audit_checkpoint
from shoal.node.storage.genesis import load_genesis
from shoal.recipe.next_round import MeshView, next_round, schedule, warmup_end
from shoal.recipe.recipe import Recipe
from shoal.recipe.run_plan import Span
from shoal.training.optim.schedule import Schedule
from tests.node.test_frozen_mesh import SECURE, create
from tests.node.test_run_end import is_done
from tests.support.mesh import MadeUpTraining, running, until, until_rebuilt
from tests.training.tasks import tiny

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize(("members", "first"), [(3, (4, 8)), (1, (5, 32))])
@pytest.mark.slow
def test_several_members_warm_up_until_the_first_checkpoint(tmp_path, monkeypatch, members, first):
    orders, order_round = defaultdict(list), MadeUpTraining.order_round

    async def shard_tokens(self):
        self.ready["batch_bounds"] = (4, 32)
        return 3200

    def record(self, number, **order):
        orders[self].append(order)
        order_round(self, number, **order)

    monkeypatch.setattr(MadeUpTraining, "shard_tokens", shard_tokens)
    monkeypatch.setattr(MadeUpTraining, "order_round", record)
    monkeypatch.setattr("shoal.recipe.next_round.task_batch", lambda *_: 32)
    options = (f"--nodes={members}", "--epochs=2", "--set=mesh.warmup_local_steps=4")
    homes = create(tmp_path, *options)[:members]

    async def story():
        async with running(homes, rounds=0, retention__keep_whole=100) as nodes:
            await until(lambda: nodes[0].node.state.run_tokens() >= 6400 * members, nodes)
            await until(lambda: all(map(is_done, nodes)), nodes)
            await until_rebuilt(nodes, nodes[0].height)
            return nodes[0].node.state.facts

    facts = asyncio.run(story())
    # The estimate of the remaining time leaves out the slow warm-up rounds.
    assert not facts.was_warming_up and (members == 1 or facts.resumed_tokens > 0)
    assert (0 in facts.evaluations) == (members == 1) and max(facts.evaluations) > 0
    assert len(orders) == members
    for start, *_, end in orders.values():
        assert (start["steps"], start["batch"]) == first
        assert ("stable_share" in start["schedule"]) == (members > 1)
        assert end["batch"] == 32 and "stable_share" not in end["schedule"]
    assert all(audit_checkpoint(homes[0] / "checkpoints" / each).reproduced for each in "12")


def test_a_new_mesh_has_no_warmup_rounds(tmp_path):
    parameters = load_genesis(create(tmp_path)[0] / "genesis")[0].parameters
    assert (parameters.warmup_local_steps, parameters.alpha) == (0, 1.0)


def test_warmup_rounds_are_refused_with_secure_aggregation(tmp_path, capsys):
    tiny.examples(tmp_path / "data", "text-classification")
    assert tiny.init(tmp_path, "bert", *SECURE, "--nodes=3", "--set=mesh.warmup_local_steps=2")
    assert "warmup_local_steps needs a run of fixed length" in capsys.readouterr().err


def first_order(warmup_steps, step_tokens, **view):
    mesh = MeshParameters(learning_rate=1.0, warmup_local_steps=warmup_steps)
    view |= {"me": b"a", "members": 2, "shards": {}, "span": Span(0, 20_000)}
    return next_round(Recipe(), MeshView(mesh=mesh, step_tokens=step_tokens, **view))


@pytest.mark.parametrize(
    ("usual", "steps", "batch"), [(32, 4, 8), (15, 3, 5), (4, 2, 4), (1, 2, 1)]
)
def test_a_round_splits_one_batch_but_keeps_the_smallest_size(usual, steps, batch):
    order = first_order(steps, usual, batch_bounds=(4, 32))
    assert (order.steps, order.batch) == (steps, batch)


def test_the_rate_falls_before_the_checkpoint_and_recovers_if_none_comes():
    usual = schedule(MeshParameters(learning_rate=1.0), 20_000)
    orders = (first_order(2, 25, tokens=at) for at in (0, 400, 2000, 3000))
    rates = [Schedule(**each.schedule).at(each.tokens_done) for each in orders]
    assert rates == pytest.approx([0.1, 1.0, 0.05, Schedule(**usual).at(3000)])


def test_the_warmup_of_a_short_run_ends_with_its_first_eighth():
    assert warmup_end(800, 100) == 100
