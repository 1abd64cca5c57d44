"""Which checkpoint the members find best."""

import asyncio

import pytest

from shoal.node.daemon.best_checkpoint import NEAR, BestCheckpoint, best_of, tolerance
from shoal.node.storage.checkpoint_dirs import best_height
from shoal.node.storage.database import Database
from shoal.proto import inspect_pb2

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


@pytest.mark.parametrize(
    ("shards", "best"), [({}, 2), ({A: 9, B: 0}, 2), ({A: 2000, B: 300, C: 200}, 8)]
)
def test_small_members_do_not_outweigh_the_one_with_most_of_the_data(shards, best) -> None:
    losses = {2: {A: 0.5, B: 0.1, C: 0.1}, 8: {A: 0.3, B: 0.3, C: 0.4}}
    assert best_of(losses, losses, shards=shards) == best


def test_an_enormous_claimed_size_has_a_bounded_weight() -> None:
    losses = {1: {A: 2.0, B: 2.0, C: 2.0}, 2: {A: 1.4, B: 1.4, C: 2.3}}
    assert best_of(losses, losses, shards={A: 10, B: 10, C: 10**12}) == 2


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


@pytest.mark.parametrize(
    ("accuracies", "best"),
    [
        # The model has only grown overconfident.
        ({2: {A: 0.78}, 3: {A: 0.79}, 4: {A: 0.78}}, 4),
        ({2: {A: 0.78}, 3: {A: 0.79}, 4: {A: 0.77}}, 3),
        ({1: {A: 0.9}, 2: {A: 0.78}, 3: {A: 0.7}, 4: {A: 0.7}}, 2),
        # One member's labels gain less than the other's lose.
        ({2: {A: 0.8, B: 0.8}, 4: {A: 0.9, B: 0.6}}, 2),
        # Without both accuracies, the loss decides.
        ({4: {A: 1.0}}, 2),
        ({2: {A: 0.0}}, 2),
    ],
)
def test_a_later_checkpoint_that_is_as_accurate_wins_despite_its_loss(accuracies, best):
    losses = {1: {A: 0.6}, 2: {A: 0.5}, 3: {A: 0.6}, 4: {A: 0.7}}
    assert best_of(losses, losses, accuracies=accuracies) == best


@pytest.mark.parametrize(("size", "best"), [(256, 2), (10_000, 1)])
def test_a_small_sample_must_show_a_large_drop_in_accuracy(size, best):
    losses, accuracies = {1: {A: 0.45}, 2: {A: 0.65}}, {1: {A: 0.79}, 2: {A: 0.78}}
    assert best_of(losses, losses, tolerance([size]), accuracies=accuracies) == best


@pytest.mark.parametrize(
    ("uses_accuracy", "reported", "expected"),
    [(True, 0.9, 2), (True, 0.7, 1), (True, 1e9, 1), (False, 0.9, 1)],
)
def test_the_accuracies_of_peers_count_also_after_a_restart(
    tmp_path, uses_accuracy, reported, expected
):
    def chooser(database):
        return BestCheckpoint(
            me=b"me",
            directory=tmp_path,
            remember=database.put_meta,
            measures_all=lambda: True,
            uses_accuracy=uses_accuracy,
        )

    async def story():
        database, reply = Database(tmp_path / "node.db"), inspect_pb2.StatusReply()
        best = chooser(database)
        for height, loss, own, other in ((1, 0.4, 0.8, 0.8), (2, 0.8, 0.75, reported)):
            (tmp_path / "checkpoints" / str(height)).mkdir(parents=True)
            (tmp_path / "checkpoints" / str(height) / "model.safetensors").touch()
            await best.found(height, loss, 500, own)
            reply.checkpoints.add(height=height, held_out_loss=loss)
            reply.scores.add(height=height, count=500).metrics.add(name="accuracy", value=other)
        assert best.height == 1
        await best.add_reported({b"peer": reply}, newest=2)
        assert best.height == expected
        await (restarted := chooser(database)).restore(database)
        await restarted.choose()
        assert restarted.height == expected
        await database.close()

    asyncio.run(story())
