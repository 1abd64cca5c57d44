"""The length of a finite run as members join and leave."""

from dataclasses import replace

import pytest

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import COUNTER_MAX
from shoal.recipe.run_plan import RunPlan, Span
from tests.gossip.builders import member

TWO_EPOCHS, AUTOMATIC = MeshParameters(ends=True, epochs=2), MeshParameters(ends=True)
SHRINKING = replace(TWO_EPOCHS, stage_shrink=0.9)


class Run:
    """A mesh that commits a checkpoint after each change."""

    def __init__(self, mesh, shards, *, counts_examples=False):
        self.mesh, self.shards = mesh, shards
        self.plan = RunPlan(sum(shards), counts_examples)
        self.conditions = self._next_conditions(0, 0, None)

    def _next_conditions(self, height, tokens, stage):
        weights = tuple(sorted((member(n), 0.1) for n in range(len(self.shards))))
        trust = (1000,) * len(weights)
        conditions = Conditions(height, 1.0, weights, (1.0,), 4096, tokens, trust, stage=stage)
        return Conditions.from_bytes(conditions.to_bytes())

    @property
    def span(self):
        return self.plan.span(self.mesh, self.shards, self.conditions)

    def train(self, share=1.0):
        start, end = self.span
        self.conditions = replace(self.conditions, tokens=round(start + share * (end - start)))

    def change(self, shards):
        self.shards = shards
        expected, stage = self.span, self.plan.stage_after(self.mesh, shards, self.conditions)
        self.conditions = self._next_conditions(
            self.conditions.height + 1, self.conditions.tokens, stage
        )
        assert self.span == expected, "the checkpoint must not move the run's end"

    def join(self, *shards):
        self.change([*self.shards, *shards])


@pytest.mark.parametrize("late", [[1000], [1000] * 3, [10]])
def test_late_data_gets_its_epochs_after_the_first_run(late):
    run = Run(TWO_EPOCHS, [1000])
    assert run.span == (0, 2000)
    run.train()
    run.join(*late)
    # All members train at the same speed, so each gets an equal part of what is added.
    assert run.span == (2000, 2000 + 2 * late[0] * (1 + len(late)))


@pytest.mark.parametrize(("size", "counts_examples"), [(5000, False), (200, True), (2500, True)])
def test_members_that_join_in_turn_each_get_a_whole_run(size, counts_examples):
    run = Run(AUTOMATIC, [size], counts_examples=counts_examples)
    for members in range(2, 8):
        run.train()
        run.join(size)
        together = Run(AUTOMATIC, [size] * members, counts_examples=counts_examples).span.end
        assert run.span == (run.conditions.tokens, run.conditions.tokens + together)


def test_members_that_join_at_about_the_same_time_share_one_stage():
    run = Run(TWO_EPOCHS, [1000])
    run.train()
    for _ in range(3):
        run.join(1000)
    assert run.span == (2000, 10_000)


def test_a_small_member_neither_restarts_nor_shortens_a_stage_in_progress():
    run = Run(TWO_EPOCHS, [1000])
    run.train()
    run.join(1000)
    run.train(0.5)
    run.join(10)
    assert run.span == (2000, 2000 + 2 * 2010)


def test_a_member_that_replaces_another_starts_a_stage():
    run = Run(TWO_EPOCHS, [1000, 1000])
    run.train()
    run.change([1000])
    assert run.span.end <= run.conditions.tokens
    run.join(1000)
    assert run.span == (4000, 8000)


def test_data_that_is_only_shared_out_does_not_resume_a_run():
    run = Run(TWO_EPOCHS, [1000])
    run.train()
    run.join(500)
    run.change([500, 500])
    assert run.span.end == run.conditions.tokens


def test_only_a_change_of_an_existing_members_data_is_marked():
    run = Run(TWO_EPOCHS, [1000])
    run.join(1000)
    run.join(1000)
    assert run.conditions.stage.changed_after == 0
    run.train()
    run.change([2000, 1000, 1000])
    assert run.span == (6000, 12_000)
    run.join(1000)
    assert run.conditions.stage.changed_after == 2


def test_more_epochs_extend_the_current_stage():
    run = Run(TWO_EPOCHS, [1000])
    run.train()
    run.join(1000)
    run.mesh = replace(run.mesh, epochs=5)
    assert run.span == (2000, 12_000)


def test_the_epochs_of_a_task_follow_the_data_of_all_members():
    plan = RunPlan(100, counts_examples=True)
    assert [plan.epochs(AUTOMATIC, size) for size in (100, 640, 100_000)] == [10, 4, 3]


def test_a_mesh_without_shuffled_epochs_or_without_an_end_has_no_stages():
    conditions = replace(Run(TWO_EPOCHS, [1000]).conditions, tokens=2000)
    assert RunPlan().stage_after(TWO_EPOCHS, [1000, 1000], conditions) is None
    assert RunPlan().span(TWO_EPOCHS, [1000, 1000], conditions) == (0, 4000)
    assert RunPlan(1000).stage_after(MeshParameters(), [1000, 1000], conditions) is None
    assert RunPlan(1000).span(MeshParameters(), [1000, 1000], conditions) == Span()


def test_huge_declared_sizes_still_fit_a_checkpoint():
    run = Run(TWO_EPOCHS, [1000])
    run.join(2**64 - 1, 2**64 - 1)
    assert run.conditions.stage.size == COUNTER_MAX


@pytest.mark.parametrize(("late", "shrunk"), [(1000, 900), (3000, 900), (250, 360), (10, 17)])
def test_a_stage_shrinks_the_adapters_by_how_much_of_a_whole_run_it_repeats(late, shrunk):
    run = Run(SHRINKING, [1000])
    run.train()
    run.join(late)
    assert run.conditions.stage.shrunk == shrunk


def test_a_vote_against_shrinking_applies_to_later_stages():
    run = Run(SHRINKING, [1000])
    run.train()
    run.mesh = TWO_EPOCHS
    run.join(1000)
    assert run.conditions.stage.start and not run.conditions.stage.shrunk


def test_an_existing_member_cannot_shrink_the_adapters():
    run = Run(SHRINKING, [1000])
    run.train()
    run.join(1000)
    run.train()
    run.change([1000, 10**6])
    assert run.conditions.stage.start == run.conditions.tokens and not run.conditions.stage.shrunk


def test_shrunken_adapters_are_trained_again_although_the_new_member_leaves():
    run = Run(SHRINKING, [1000])
    run.train()
    run.join(1000)
    run.change([1000])
    assert run.span == (2000, 2000 + 0.9 * 2000)
