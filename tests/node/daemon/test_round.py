"""When a node gives its training process a new starting point, and new rounds."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.senders import ClearSender
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import Conditions, Restored
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.rounds.loop import Hooks, RoundLoop
from shoal.node.daemon.rounds.open_loops import OpenLoop
from shoal.node.daemon.rounds.slow_members import Presence
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.identity.identity import Identity
from shoal.node.settings.node_settings import NodeSettings, Settings, TrainSettings
from shoal.node.storage.genesis import Genesis
from shoal.recipe.recipe import Recipe
from shoal.recipe.run_plan import RunPlan, Span
from shoal.training.workloads import Description
from tests.gossip.builders import header, member
from tests.support.fakes import StandIn, fake

SIZE = 5
OTHER = header(member(1), 1)


class Trainer(StandIn, real=TrainerProcess):
    """Is in one round until told to end."""

    def __init__(self, *, in_last_step: bool) -> None:
        self.ready, self.program_weight = {"step_tokens": 1}, None
        self.in_last_step = in_last_step
        self.ended, self.starts = asyncio.Event(), 0

    def order_round(self, number: int, **values: Any) -> None:
        """Nothing is trained."""

    async def next_result(self) -> None:
        """Say that the budget is spent, which ends the loop."""
        await self.ended.wait()

    async def weights_slot(self, used: int | None = None) -> np.ndarray:
        """Room for a starting point."""
        return np.zeros(SIZE, np.float32)

    def rebase(self, number: int, *, keep: bool = False, position: object = None) -> None:
        """Count a starting point."""
        self.starts += 1

    def take_stop(self) -> int:
        """No program asks to stop."""
        return 0

    def rest(self) -> None:
        """Nobody waits for that."""

    resume = rest


def fake_model(**attributes: Any) -> Any:
    """A shared model that others add to, and that never makes its caller wait."""

    async def admit(member: bytes) -> None:
        pass

    async def compute(work: Callable[[], Any]) -> Any:
        return work()

    at_once = {"wait_until_member": admit, "compute": compute, "compute_briefly": compute}
    return fake(SharedModel, **at_once, **attributes)


def make_loop(place: Path, model: Any, trainer: Any, **options: Any) -> RoundLoop:
    """The rounds of a node that has nothing else."""
    certain, identity = asyncio.Event(), Identity.create(place / "key")
    certain.set()
    sender = ClearSender(model, identity.node_id)
    state = fake(
        NodeState,
        node_id=identity.node_id,
        model=model,
        facts=RoundFacts(),
        settings=fake(Settings, train=TrainSettings(), node=fake(NodeSettings, directory=place)),
        genesis=fake(
            Genesis,
            recipe=Recipe(),
            budget=None,
            is_secure=False,
            is_full_batch=False,
            workload=fake(Description, labels=range(options.get("labels", 0))),
        ),
        run_span=options.get("span", lambda: Span()),
        shards=options.get("shards", lambda: {}),
        labels_of_members=options.get("dominant_labels", lambda: ()),
        presence=lambda: Presence(),
        why_withheld=lambda: "",
        awaits_restore=bool,
        agreed_names={identity.node_id: "here"},
    )

    async def nothing(*arguments):
        await asyncio.sleep(0)

    hooks = Hooks(
        lambda row: None, nothing, options.get("begun", nothing), nothing, nothing, nothing
    )
    return OpenLoop(state, Publisher(identity, model, sender, state.facts, certain), trainer, hooks)


def make_model() -> Any:
    schema = ModelSchema((TensorSchema("weight", (SIZE,), 10),))
    return fake_model(
        schema=schema,
        live=Anchor(schema, np.zeros(SIZE, np.int32)),
        mesh=MeshParameters,
        short_steps=0,
        tally=None,
        is_warming_up=False,
        run_plan=RunPlan(),
        mesh_now=MeshParameters().worked_out(2),
        conditions=fake(
            Conditions, members=(), height=0, tokens=0, alpha=1.0, rounds=None, restored=Restored()
        ),
        tokens=0,
        on_pending=[],
        on_anchor_change=[],
    )


async def starting_points(place: Path, *, in_last_step: bool) -> int:
    """How many there are in a round during which another's delta arrives."""
    model, trainer = make_model(), Trainer(in_last_step=in_last_step)
    loop = make_loop(place, model, trainer)
    running = asyncio.create_task(loop.run())
    await asyncio.sleep(0.01)
    assert trainer.starts == 1
    model.on_anchor_change[0](OTHER)
    await asyncio.sleep(0.01)
    starts = trainer.starts - 1
    trainer.ended.set()
    await running
    return starts


@pytest.mark.parametrize(("in_last_step", "expected"), [(False, 1), (True, 0)])
def test_others_deltas_give_a_new_starting_point_except_in_the_last_step(
    tmp_path: Path, in_last_step: bool, expected: int
) -> None:
    assert asyncio.run(starting_points(tmp_path, in_last_step=in_last_step)) == expected


def test_the_evaluation_before_training_is_timed_apart_from_the_steps(tmp_path):
    async def facts():
        model, trainer = make_model(), Trainer(in_last_step=False)

        async def evaluate():
            await asyncio.sleep(0.05)
            model.tokens = 40

        loop = make_loop(tmp_path, model, trainer, begun=evaluate)
        trainer.ended.set()
        await loop.run()
        return loop.facts

    found = asyncio.run(facts())
    assert found.resumed_at - found.began_at > 0.04 and found.resumed_tokens == 40


class CachingTrainer(Trainer):
    """Reports an hour for each round, but returns at once. It stops after `limit` rounds."""

    def __init__(self, limit):
        super().__init__(in_last_step=False)
        self.limit, self.ordered, self.done = limit, 0, 0

    def order_round(self, number, **values):
        self.ordered += 1

    async def next_result(self):
        self.done += 1
        return RoundResult(self.done, 1.0, 5, 5, 3600.0) if self.done <= self.limit else None


@pytest.mark.parametrize("has_end", [False, True])
def test_a_finite_run_waits_for_a_slower_member(tmp_path, monkeypatch, has_end):
    model, trainer, seen = make_model(), CachingTrainer(limit=6), []

    async def publish(loop, result, stages):
        model.on_pending[0](header(loop._me, result.round, tokens=5))
        return 0

    monkeypatch.setattr(RoundLoop, "_publish", publish)

    async def another_delta():
        seen.append(trainer.ordered)
        model.on_pending[0](header(member(1), len(seen), tokens=5))

    model.height, model.wait_for_change = 0, another_delta

    async def run():
        options = {"span": lambda: Span(0, 1000 * has_end), "shards": lambda: {member(1): 500}}
        await make_loop(tmp_path, model, trainer, **options).run()

    asyncio.run(run())
    assert seen == ([3, 5, 5] if has_end else [])


@pytest.mark.parametrize(
    ("length", "is_program", "expected"),
    [(0, False, [5, 5]), (15, False, [5, 3]), (1, False, [1]), (15, True, [5, 5])],
)
def test_the_last_round_ends_with_the_run(tmp_path, length, is_program, expected):
    model, trainer, steps = make_model(), Trainer(in_last_step=False), []
    model.conditions.members, trainer.ready["is_program"] = (member(1), member(2)), is_program
    trainer.order_round = lambda number, **order: steps.append(order["steps"])
    trainer.ended.set()

    async def run():
        await make_loop(tmp_path, model, trainer, span=lambda: Span(0, length)).run()

    asyncio.run(run())
    assert steps == expected


def test_a_new_stage_restarts_the_learning_rate_schedule(tmp_path):
    model, trainer, orders = make_model(), Trainer(in_last_step=False), []
    trainer.order_round = lambda number, **order: orders.append(order)
    trainer.ended.set()
    model.tokens = 5010

    async def run():
        await make_loop(tmp_path, model, trainer, span=lambda: Span(5000, 7000)).run()

    asyncio.run(run())
    assert (orders[0]["tokens_done"], orders[0]["schedule"]["schedule_tokens"]) == (10, 2000)


@pytest.mark.parametrize(
    ("bounds", "shards", "expected"),
    [
        ([4, 32], [300], 14),
        ([4, 32], [300, 300, 300, 300], 4),
        ([4, 32], [300, 0, 2700], 22),
        ([4, 32], [300, 30_000], 32),
        (None, [300, 30_000], None),
    ],
)
def test_the_batch_size_follows_the_data_of_later_members(tmp_path, bounds, shards, expected):
    model, trainer, orders = make_model(), Trainer(in_last_step=False), []
    model.run_plan = RunPlan(initial_size=300, counts_examples=True)
    trainer.ready = {"step_tokens": 14, "batch_bounds": bounds}
    trainer.order_round = lambda number, **order: orders.append(order)
    trainer.ended.set()

    async def run():
        sizes = {member(index): size for index, size in enumerate(shards)}
        await make_loop(tmp_path, model, trainer, shards=lambda: sizes).run()

    asyncio.run(run())
    assert (orders[0]["batch"], orders[0]["step_tokens"]) == (expected, expected or 14)


@pytest.mark.parametrize(
    ("mesh", "labels", "span", "expected"),
    [
        ({"short_rounds": True}, "ab", Span(0, 200), 1),
        ({"short_rounds": True}, "ab", Span(9000, 9400), 2),
        ({"short_rounds": True}, "ab", Span(0, 1000), 0),
        ({"short_rounds": True}, "ab", Span(), 0),
        ({"short_rounds": True}, ["a", "a", ""], Span(0, 200), 0),
        ({"short_rounds": True, "local_steps": 5}, "ab", Span(0, 200), 0),
        ({"short_rounds": True, "local_steps": 2}, "ab", Span(0, 200), 1),
        ({"short_rounds": True, "local_steps": 2}, "ab", Span(0, 800), 2),
        ({"short_rounds": True, "local_steps": 2}, "aa", Span(0, 200), 0),
        ({}, "ab", Span(0, 200), 0),
    ],
)
def test_rounds_shorten_when_dominant_labels_differ(tmp_path, mesh, labels, span, expected):
    model, trainer = make_model(), Trainer(in_last_step=False)
    model.mesh, model.short_steps = lambda: MeshParameters(**mesh), 3
    trainer.ended.set()

    async def run():
        options = {"span": lambda: span, "labels": 2, "dominant_labels": lambda: labels}
        await make_loop(tmp_path, model, trainer, **options).run()

    asyncio.run(run())
    assert model.short_steps == expected


@pytest.mark.parametrize(("own", "batch"), [(300, 24), (100, 8), (200, 16)])
def test_a_proportional_batch_follows_the_members_share_of_the_data(tmp_path, own, batch):
    model, trainer, orders = make_model(), Trainer(in_last_step=False), []
    model.mesh = lambda: MeshParameters(proportional_batches=True)
    model.run_plan = RunPlan(initial_size=400)
    trainer.ready = {"step_tokens": 16, "batch_bounds": (4, 32)}
    trainer.order_round = lambda number, **values: orders.append(values)
    trainer.ended.set()

    async def run():
        shards = {member(99): 400 - own}
        loop = make_loop(tmp_path, model, trainer, shards=lambda: shards)
        shards[loop._me] = own
        await loop.run()

    asyncio.run(run())
    assert (orders[0]["batch"], orders[0]["step_tokens"]) == (batch, 16)
