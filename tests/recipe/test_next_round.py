"""The order for a round: its steps, batch size, learning rate and waits."""

import math
import random
from dataclasses import replace

import pytest

from shoal.aggregation.rules.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.recipe.next_round import (
    LATE_WARMUP_STEPS,
    ROUND_WAIT_S,
    Wait,
    dominant_label,
    language_step,
    round_parameters,
    task_batch,
    warmup_end,
)
from shoal.recipe.recipe import Recipe
from shoal.recipe.run_plan import Span
from shoal.training.optim.schedule import Schedule
from tests.recipe.views import order_for

MESH = MeshParameters(ends=True, budget=2.0, learning_rate=1.0, muon_scale=0.0)
SHORT = replace(MESH, short_rounds=True)
WARMUP = replace(MESH, warmup_local_steps=4)
TWO, RUN, BOUNDS = [1000, 1000], Span(0, 6000), (4, 32)
SKEWED = {"labels": 2, "dominant_labels": ["a", "b"]}


def rate_of(order):
    return Schedule(**order.schedule).at(order.tokens_done)


def test_a_round_has_the_usual_length_unless_it_is_set_or_the_budget_is_small():
    assert order_for(MESH, TWO, span=RUN).steps == USUAL_STEPS
    assert order_for(replace(MESH, local_steps=12), TWO, span=RUN).steps == 12
    assert order_for(replace(MESH, budget=0.001), TWO, span=RUN).steps > USUAL_STEPS


def test_a_round_follows_the_members_speed():
    assert order_for(MESH, TWO, span=RUN, paced=lambda steps: 2 * steps).steps == 10


@pytest.mark.parametrize(
    ("tokens", "in_flight", "steps", "is_over"),
    [(5900, 0, 5, False), (5980, 0, 2, False), (5900, 1, 2, False), (6000, 0, 1, True)],
)
def test_the_last_round_ends_with_the_run(tokens, in_flight, steps, is_over):
    order = order_for(MESH, TWO, span=RUN, tokens=tokens, in_flight=in_flight)
    assert (order.steps, order.is_over) == (steps, is_over)
    assert order.tokens_done == tokens + in_flight * 80


def test_the_last_round_of_a_program_keeps_its_length():
    assert order_for(MESH, TWO, span=RUN, tokens=5980, is_program=True).steps == USUAL_STEPS


@pytest.mark.parametrize(
    ("view", "steps"),
    [
        (SKEWED, 1),
        (SKEWED | {"span": Span(0, 10_000)}, 3),
        (SKEWED | {"span": Span(0, 16_000)}, 0),
        (SKEWED | {"span": Span()}, 0),
        ({"labels": 2, "dominant_labels": ["a", "a"]}, 0),
        ({"labels": 2, "dominant_labels": ["a", ""]}, 0),
        ({"labels": 2, "dominant_labels": None}, 1),
        ({"labels": 3, "dominant_labels": None}, 0),
    ],
)
def test_rounds_shorten_if_labels_are_or_may_be_skewed(view, steps):
    order = order_for(SHORT, TWO, **{"span": RUN} | view)
    assert (order.short_steps, order.steps) == (steps, steps or USUAL_STEPS)
    assert (Wait.DELTAS in order.waits) == bool(steps)


@pytest.mark.parametrize("mesh", [MESH, replace(SHORT, local_steps=USUAL_STEPS)])
def test_the_mesh_parameters_can_turn_off_short_rounds(mesh):
    assert order_for(mesh, TWO, span=RUN, **SKEWED).steps == USUAL_STEPS


def test_short_rounds_keep_the_steps_between_checkpoints():
    mesh = round_parameters(SHORT, 2, 2, False, is_secure=False)
    assert (mesh.local_steps, mesh.rounds_per_checkpoint) == (2, 20)
    assert mesh.round_wait_s == ROUND_WAIT_S


def test_a_label_dominates_with_four_fifths_of_the_examples():
    assert [*map(dominant_label, ("aaaab", "aaabb", "", [("a",)] * 5))] == ["a", "", "", ""]


@pytest.mark.parametrize(("sizes", "is_short"), [(TWO, True), ([2000], False), ([2000, 0], False)])
def test_answers_that_are_labels_get_a_higher_and_longer_peak_among_peers(sizes, is_short):
    order = order_for(replace(SHORT, short_rate_share=3.0), sizes, span=RUN, tokens=3000)
    assert (order.steps == 1) == Schedule(**order.schedule).whiten == is_short
    assert rate_of(order) == pytest.approx(3.0 if is_short else 0.54, abs=0.01)


@pytest.mark.parametrize(("examples", "batch"), [(400, 4), (4000, 15), (36_000, 32)])
def test_the_batch_of_a_task_gives_each_member_about_200_steps(examples, batch):
    assert task_batch(examples, 4, BOUNDS) == batch


@pytest.mark.parametrize(
    ("size", "run_tokens", "parameters", "tokens"),
    [(100, 0, 1, 128), (10**4, 0, 1, 300), (10**4, 10**4, 1, 84), (100, 10**4, 10**9, 384)],
)
def test_the_step_of_a_language_model(size, run_tokens, parameters, tokens):
    assert language_step(size, run_tokens=run_tokens, parameters=parameters) == tokens


def test_a_batch_size_without_bounds_is_kept():
    order = order_for(replace(MESH, proportional_batches=True), [900, 100], initial_size=900)
    assert (order.batch, order.step_tokens) == (None, 8)


@pytest.mark.parametrize(
    ("sizes", "step", "batches"),
    [([110, 90], 8, [8, 8]), ([600, 150, 50], 32, [72, 18, 8]), ([990, 10], 4, [8, 2])],
)
def test_proportional_batches_follow_the_data_down_to_a_limit(sizes, step, batches):
    def batches_of(mesh):
        view = {"span": RUN, "step_tokens": step, "batch_bounds": BOUNDS}
        return [order_for(mesh, sizes, me=me, **view).batch for me in range(len(sizes))]

    assert batches_of(replace(MESH, proportional_batches=True)) == batches
    assert {*batches_of(MESH)} == {step}


@pytest.mark.parametrize(("follows", "batch"), [(True, 30), (False, 8)])
def test_the_batch_size_follows_the_data_of_a_late_member(follows, batch):
    recipe = Recipe(fine_tunes=True, batch_follows_data=follows)
    view = {"span": RUN, "batch_bounds": BOUNDS, "initial_size": 500}
    assert order_for(MESH, [500], recipe, **view).batch == 8
    assert order_for(MESH, [500, 3500, 0], recipe, **view).batch == batch


def test_the_rate_rises_and_then_falls_to_zero():
    rates = [rate_of(order_for(MESH, TWO, span=RUN, tokens=at)) for at in (0, 300, 3150, 6000)]
    assert rates == pytest.approx([0.1, 1.0, 0.5, 0.0])


def test_a_late_member_starts_a_new_schedule():
    order = order_for(MESH, TWO, span=Span(3000, 9000), tokens=3000, initial_size=1000)
    assert order == order_for(MESH, TWO, span=RUN)
    assert order.schedule["late_warmup_steps"] == LATE_WARMUP_STEPS


def test_a_run_without_an_end_follows_the_mesh_parameters_and_waits_for_nobody():
    order = order_for(MeshParameters(warmup_tokens=7, schedule_tokens=70), TWO, tokens=10**9)
    assert order.schedule == {"learning_rate": 1e-3, "warmup_tokens": 7, "schedule_tokens": 70}
    assert (order.waits, order.is_over) == (Wait.NOBODY, False)


def test_the_rate_of_a_stored_mesh_falls_with_the_data_down_to_its_least_share():
    def peak(mesh, size, initial=2000):
        return order_for(mesh, [size], span=RUN, initial_size=initial).schedule["learning_rate"]

    mesh = replace(MESH, learning_rate=3.0, min_rate_share=0.25)
    assert [peak(mesh, size) for size in (0, 10_000, 20_000, 10**9)] == [3.0, 3.0, 1.5, 0.75]
    assert peak(mesh, 30_000, initial=20_000) == pytest.approx(2.0)
    assert peak(MESH, 10**9) == MESH.learning_rate


@pytest.mark.parametrize(
    ("mesh", "view", "waits"),
    [
        (MESH, {"span": RUN}, Wait.SLOWER),
        (replace(MESH, round_wait_s=1.0), {"span": RUN}, Wait.SLOWER | Wait.DELTAS),
        (replace(MESH, round_wait_s=1.0), {}, Wait.DELTAS),
        (MESH, {"is_secure": True}, Wait.NOBODY),
        (SHORT, {"is_secure": True, "span": RUN}, Wait.SUM),
        (MESH, {"is_full_batch": True}, Wait.BEHIND),
        (
            MESH,
            {"is_full_batch": True, "has_budget": True, "is_secure": True},
            Wait.BEHIND | Wait.SUM,
        ),
        (MESH, {"has_budget": True, "is_secure": True}, Wait.SUM),
        (MESH, {"has_budget": True}, Wait.NOBODY),
    ],
)
def test_whom_a_member_waits_for(mesh, view, waits):
    assert order_for(mesh, TWO, **view).waits == waits


def test_a_secure_round_depends_only_on_what_is_committed():
    view = {"span": RUN, "is_secure": True, "committed_tokens": 5990}
    order = order_for(MESH, TWO, **view)
    assert order == order_for(MESH, TWO, **view, tokens=7000, in_flight=2)
    assert (order.tokens_done, order.steps, order.is_over) == (5990, USUAL_STEPS, False)


@pytest.mark.parametrize(("is_secure", "rate"), [(False, 2.0), (True, 0.5)])
def test_full_batches_keep_their_steps_and_scale_the_rate_by_the_members(is_secure, rate):
    view = {"is_full_batch": True, "outer_rate": 4.0, "paced": lambda steps: 99}
    order = order_for(replace(MESH, local_steps=1), [100] * 4, is_secure=is_secure, **view)
    assert (order.steps, order.schedule["learning_rate"]) == (1, rate)


@pytest.mark.parametrize(("usual", "batch"), [(32, 8), (15, 4), (4, 4), (1, 1)])
def test_a_warmup_round_splits_one_batch_but_keeps_the_smallest_size(usual, batch):
    order = order_for(WARMUP, TWO, span=RUN, step_tokens=usual, batch_bounds=BOUNDS)
    assert (order.steps, order.batch, order.full_step_tokens) == (4, batch, usual)
    assert order.is_warmup and Wait.DELTAS in order.waits


def test_the_warmup_ends_with_a_checkpoint_and_needs_peers_and_long_rounds():
    for sizes, view in ((TWO, {"committed_tokens": 1}), ([2000], {}), (TWO, SKEWED)):
        assert not order_for(
            replace(WARMUP, short_rounds=True), sizes, span=RUN, **{"labels": 2} | view
        ).is_warmup


def test_the_rate_falls_before_the_first_checkpoint_and_recovers_if_none_comes():
    def rate(mesh, tokens):
        return rate_of(order_for(mesh, TWO, span=Span(0, 20_000), step_tokens=10, tokens=tokens))

    rates = [rate(WARMUP, at) for at in (0, 320, 1600, 2400)]
    assert rates == pytest.approx([0.1, 1.0, 0.05, rate(MESH, 2400)])


def test_the_warmup_of_a_short_run_ends_with_its_first_eighth():
    assert warmup_end(800, 100) == 100


@pytest.mark.parametrize("seed", range(5))
def test_any_view_gives_an_order_that_can_be_followed(seed):
    pick = random.Random(seed).choice
    either = (False, True)
    for _ in range(400):
        sizes = [pick((0, 1, 300, 10**4, 2**63)) for _ in range(pick((1, 2, 5, 40)))]
        start, length = pick((0, 5000)), pick((0, 1, 6000, 10**9))
        span = Span(start, start + length) if length else Span()
        mesh = replace(
            MESH,
            local_steps=pick((0, 1, 3, 20)),
            budget=pick((0.001, 2.0)),
            short_rounds=pick(either),
            short_rate_share=pick((0.0, 3.0)),
            min_rate_share=pick((0.25, 1.0)),
            proportional_batches=pick(either),
            warmup_local_steps=pick((0, 4)),
        )
        committed = span.start + pick((0, 1, length // 2, length))
        view = {
            "me": pick(range(len(sizes) + 1)),
            "span": span,
            "initial_size": pick((0, sizes[0])),
            "committed_tokens": committed,
            "tokens": committed + pick((0, 100)),
            "in_flight": pick((0, 1)),
            "is_secure": pick(either),
            "is_full_batch": pick(either),
            "labels": pick((0, 2, 77)),
            "dominant_labels": pick((None, (), ("a", "b"))),
            "step_tokens": pick((1, 8, 4096)),
            "batch_bounds": pick(((), BOUNDS)),
        }
        order = order_for(mesh, sizes, **view)
        assert order == order_for(mesh, sizes, **view)
        assert 1 <= order.steps <= max(mesh.worked_out(len(sizes)).local_steps, 4)
        assert order.batch >= 1 if view["batch_bounds"] else order.batch is None
        assert 1 <= order.step_tokens <= order.full_step_tokens
        assert order.is_over == (0 < length <= order.tokens_done)
        assert 0 <= rate_of(order) <= max(3.0, math.sqrt(len(sizes)))
        assert rate_of(order) > 0 or order.is_over or order.tokens_done > 0.999 * length
        assert Wait.SUM not in order.waits or not order.waits & (Wait.DELTAS | Wait.SLOWER)
