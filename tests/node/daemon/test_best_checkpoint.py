"""Which checkpoint the members find best."""

import asyncio
from math import inf

import numpy as np
import pytest

from shoal.aggregation.weighting.basis import Basis, Weight
from shoal.node.daemon.best_checkpoint import (
    NEAR,
    BestCheckpoint,
    Pooling,
    best_of,
    best_of_totals,
    tolerance,
)
from shoal.node.storage.checkpoint_dirs import best_height
from shoal.training.scores import Score

A, B, C = "a", "b", "c"


@pytest.mark.parametrize(
    ("losses", "best"),
    [
        ({}, None),
        ({3: {A: 2.0}}, 3),
        # It falls, then rises as the text is learned by heart.
        ({1: {A: 3.8}, 2: {A: 3.1}, 3: {A: 4.8}}, 2),
        # What one member gains, another loses: the mean decides.
        ({1: {A: 2.0, B: 2.0}, 2: {A: 1.5, B: 2.2}, 3: {A: 1.4, B: 2.9}}, 2),
        # A newcomer has other text, and knows no earlier checkpoint.
        ({1: {A: 2.0}, 2: {A: 1.8, B: 5.0}, 3: {A: 1.7, B: 4.0}}, 3),
        ({1: {A: 2.0}, 2: {B: 5.0}}, 2),
        # The first member's own loss was lowest before the newcomer joined.
        ({1: {A: 0.18}, 2: {A: 0.23, B: 9.7}, 3: {A: 0.7, B: 0.5}, 4: {A: 0.28, B: 0.4}}, 4),
        # The same holds for a checkpoint that only one member scored.
        ({1: {A: 0.3, B: 9.7}, 2: {A: 0.2}, 3: {A: 0.3, B: 0.4}}, 3),
        # A newcomer that gains nothing does not hide that the model overfits.
        ({1: {A: 2.0}, 2: {A: 2.4, B: 3.0}, 3: {A: 2.6, B: 3.0}}, 1),
        # Among equals the newest has learned most, but small steps down a slope are a slope.
        ({1: {A: 2.0}, 2: {A: 2.0 + NEAR / 2}}, 2),
        ({n: {A: 2.0 + n * 0.6 * NEAR} for n in range(1, 9)}, 2),
        # Nobody decides alone by saying something enormous.
        ({1: {A: 2.0, B: 2.0, C: 2.0}, 2: {A: 1.4, B: 1.4, C: 1e9}}, 2),
    ],
)
def test_the_best_one_is_that_of_the_lowest_loss_for_all(losses, best) -> None:
    assert best_of(losses, losses) == best


@pytest.mark.parametrize(
    ("sizes", "best"), [((22,), 3), ((120,), 3), ((0,), 2), ((4000, 4000, 1), 2)]
)
def test_a_small_sample_must_show_a_large_difference(sizes, best) -> None:
    losses = {1: {A: 1.9}, 2: {A: 1.06}, 3: {A: 1.11}}
    assert best_of(losses, losses, tolerance(sizes)) == best


@pytest.mark.parametrize(("sizes", "best"), [((25,), 7), ((33, 33, 33), 7), ((100,), 2)])
def test_a_few_validation_conversations_do_not_select_an_early_checkpoint(sizes, best) -> None:
    losses = {height: {"a": loss} for height, loss in {1: 1.45, 2: 1.49, 3: 1.93, 7: 9.0}.items()}
    assert best_of(losses, losses, tolerance(sizes)) == best


def test_programs_choose_the_lowest_loss_on_all_data_at_any_scale():
    for seed in range(50):
        random = np.random.default_rng(seed)
        sizes = np.int64(10 ** random.uniform(0, 9, 3))
        table = random.normal(size=(6, 3)) * 10 ** random.uniform(-9, 30)
        losses = {height: dict(zip("abc", row, strict=True)) for height, row in enumerate(table)}
        weights = {
            who: Weight(int(it), Basis.DATASET) for who, it in zip("abc", sizes, strict=True)
        }
        assert best_of(losses, losses, 0, Pooling(weights, inf)) == np.argmin(table @ sizes)


def test_a_claim_of_much_data_does_not_decide_alone():
    weights = {who: Weight(10**15 if who == A else 10, Basis.DATASET) for who in "abcdefg"}
    losses = {1: dict.fromkeys(weights, 2.0), 2: dict.fromkeys(weights, 1.1) | {A: 1e9}}
    assert best_of(losses, losses, NEAR, Pooling(weights)) == 2


@pytest.mark.parametrize(
    ("losses", "count", "by_programs", "best"),
    [
        ({}, 500, False, 9),
        ({0: 0.1, 3: 1.0, 9: 1.2}, 500, False, 3),
        ({3: 1.0, 9: 1.05}, 500, False, 9),
        ({3: 1.0, 9: 1.05}, 0, True, 3),
        # A small sample counts only if the loss has collapsed.
        ({3: 1.0, 9: 1.5}, 50, False, 9),
        ({3: 1.0, 9: 5.0}, 50, False, 3),
        ({3: 1.0, 5: 2.0}, 500, False, 9),
    ],
)
def test_a_secure_run_chooses_by_the_summed_losses(losses, count, by_programs, best):
    totals = {height: Score({"loss": loss}, count) for height, loss in losses.items()}
    assert best_of_totals(totals, 9, by_programs=by_programs) == best


def test_deleting_a_checkpoint_does_not_change_the_order_of_the_others() -> None:
    losses = {height: {A: 2.0 + 0.006 * height} for height in range(1, 5)}
    assert best_of(losses, [1, 2, 3, 4]) == best_of(losses, [2, 3, 4]) == 2


@pytest.mark.parametrize(("measures_all", "names"), [(True, [1, 2, 2, 4]), (False, [0, 0, 2, 0])])
def test_where_few_are_measured_the_newest_is_used_until_it_is_worse(
    tmp_path, measures_all, names
) -> None:
    async def story() -> list[int]:
        best = BestCheckpoint(
            me=b"me",
            directory=tmp_path,
            remember=lambda name, value: asyncio.sleep(0),
            measures_all=lambda: measures_all,
        )
        named = []
        for height, loss in enumerate((3.0, 2.0, 2.5, 1.5), 1):
            (tmp_path / "checkpoints" / str(height)).mkdir(parents=True)
            (tmp_path / "checkpoints" / str(height) / "model.safetensors").touch()
            await best.found(height, loss)
            named.append(best_height(tmp_path) or 0)
        return named

    assert asyncio.run(story()) == names


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({"changed_after": lambda: 2}, [1, 1, 3, 4, 4]),
        ({"takes_newest": lambda: True}, [1, 2, 3, 4, 5]),
    ],
)
def test_a_checkpoint_from_before_data_changed_is_best_only_until_a_later_one_is_scored(
    tmp_path, options, names
):
    async def story():
        best = BestCheckpoint(
            me=b"me",
            directory=tmp_path,
            remember=lambda name, value: asyncio.sleep(0),
            measures_all=lambda: True,
            **options,
        )
        named = []
        for height, loss in enumerate((0.1, 0.2, 0.9, 0.5, 0.7), 1):
            (tmp_path / "checkpoints" / str(height)).mkdir(parents=True)
            (tmp_path / "checkpoints" / str(height) / "model.safetensors").touch()
            await best.found(height, loss)
            named.append(best_height(tmp_path))
        return named

    assert asyncio.run(story()) == names


@pytest.mark.parametrize(
    ("first", "size", "takes_newest", "names"),
    [
        (1, 10, False, [1, 2, 2, 2, 5]),
        (1, 500, True, [1, 2, 2, 2, 5]),
        # A large sample shows when the model has recovered.
        (1, 500, False, [1, 2, 2, 4, 5]),
        # A new member has no earlier checkpoint.
        (3, 10, False, [3, 4, 5]),
    ],
)
def test_a_checkpoint_that_has_just_shrunk_is_not_best_for_being_the_newest(
    tmp_path, first, size, takes_newest, names
):
    async def story():
        named, height = [], 0
        best = BestCheckpoint(
            me=b"me",
            directory=tmp_path,
            remember=lambda name, value: asyncio.sleep(0),
            measures_all=lambda: True,
            takes_newest=lambda: takes_newest,
            is_relearning=lambda: height in (3, 4),
        )
        for height, loss in [*enumerate((0.9, 0.5, 3.0, 0.5, 0.4), 1)][first - 1 :]:
            (tmp_path / "checkpoints" / str(height)).mkdir(parents=True)
            (tmp_path / "checkpoints" / str(height) / "model.safetensors").touch()
            await best.found(height, loss, size)
            named.append(best_height(tmp_path))
        return named

    assert asyncio.run(story()) == names
