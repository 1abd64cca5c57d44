"""What a node does itself where its training process keeps the residual."""

import asyncio

import numpy as np
import pytest
import torch

from shoal.aggregation.rules.clear import ClearRule
from shoal.aggregation.rules.masked import MaskedRule
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Expired
from shoal.aggregation.weighting.contributions import first_conditions
from shoal.compression.codec import decode
from shoal.compression.select import select
from shoal.gossip.anchor import Anchor
from shoal.gossip.delta import DeltaHeader
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.daemon.daemon import place_of_residual
from shoal.node.daemon.rounds.loop import OWN_PENDING_MAX
from shoal.node.daemon.trainer import RoundResult
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.storage.genesis import Genesis
from shoal.recipe.run_plan import RunPlan
from tests.node.daemon import test_round
from tests.node.daemon.test_round import fake_model, make_loop
from tests.support.fakes import fake

KEPT = 64
SCHEMA = ModelSchema((TensorSchema("one", (5000,), 10), TensorSchema("two", (3,), 10)))
ERROR = torch.randn(SCHEMA.layout.total, generator=torch.Generator().manual_seed(0))


CONDITIONS = first_conditions([(bytes(32), 1, 1)], SCHEMA, kept_per_chunk=KEPT, alpha=1.0)


class Trainer(test_round.Trainer):
    """Makes one round, chooses from one vector, and writes down what it is told."""

    def __init__(self) -> None:
        super().__init__(in_last_step=False)
        self.ready["has_residual"] = True
        self.slot, self.told = torch.ones(SCHEMA.layout.total), []
        self.results = [None, RoundResult(round=1, loss=1.0, steps=5, tokens=50, seconds=1.0)]

    async def next_result(self):
        return self.results.pop()

    async def weights_slot(self, used=None):
        return self.slot.numpy()

    async def sparsify(self, result, mesh, conditions):
        self.told.append(("say", conditions))
        return 0.5

    def sparse_delta(self, layout, kept_per_chunk):
        return select(ERROR, layout, kept_per_chunk)

    def put_back(self):
        self.told.append(("put-back", self.slot.clone()))


async def one_round(place, pending=0, changes=()):
    """What is published, and what the training process is told."""
    published = []

    async def add(delta, **how):
        published.append(delta)

    model = fake_model(
        schema=SCHEMA,
        live=Anchor.zeros(SCHEMA),
        mesh=MeshParameters,
        is_warming_up=False,
        run_plan=RunPlan(),
        mesh_now=MeshParameters().worked_out(2),
        index=fake(DeltaIndex, pending_of=lambda member: pending),
        conditions=CONDITIONS,
        tokens=0,
        height=0,
        mesh_id=bytes(32),
        add=add,
        on_pending=[],
        on_anchor_change=[],
    )
    trainer = Trainer()
    loop = make_loop(place, model, trainer)
    for change in changes:
        model.on_anchor_change[0](change)
    await loop.run()
    assert loop.facts.residual_norm == 0.5
    return published, trainer.told


def test_it_sends_what_was_chosen_and_puts_back_what_expired(tmp_path) -> None:
    chosen = select(ERROR, SCHEMA.layout, KEPT)
    scales = np.array([0.5, 1.0])
    expired = [Expired(fake(DeltaHeader, sequence=1), chosen, scales)] * 2
    (delta,), ((_, restored), said) = asyncio.run(one_round(tmp_path, changes=expired))
    assert np.array_equal(decode(delta.frame, SCHEMA.layout).indices, chosen.indices)
    expected = torch.zeros(SCHEMA.layout.total)
    expected[torch.from_numpy(chosen.indices).long()] = torch.from_numpy(2 * chosen.values(scales))
    torch.testing.assert_close(restored, expected)
    assert said == ("say", CONDITIONS)


def test_a_mesh_that_cannot_commit_is_sent_nothing_more(tmp_path) -> None:
    assert asyncio.run(one_round(tmp_path, pending=OWN_PENDING_MAX)) == ([], [("say", None)])


@pytest.mark.parametrize(
    ("train", "rule", "expected"),
    [
        ({}, ClearRule, "auto"),
        ({"own_mean_rounds": 3}, ClearRule, "node"),
        ({"snapshot_rounds": [1]}, ClearRule, "node"),
        ({}, MaskedRule, "node"),
    ],
)
def test_where_whole_deltas_are_needed_the_node_keeps_it(train, rule, expected) -> None:
    genesis = fake(Genesis, rule=rule(schema=None, verify=None))
    assert place_of_residual(TrainSettings(**train), genesis) == expected
