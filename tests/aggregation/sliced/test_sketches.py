"""What the statements of a sliced round show, and what they hide."""

import numpy as np
import pytest

from shoal.aggregation.sliced.blur import amplitude, level_of
from shoal.aggregation.sliced.sketch import CELLS
from shoal.aggregation.weighting.response import Path, Round, by_response, suspects
from shoal.aggregation.weighting.screening import by_size
from shoal.gossip.conditions import Restored
from tests.aggregation.sliced.liars import make_liar
from tests.aggregation.sliced.test_rounds import Mesh

SIZE = 1 << 17


def send(mesh, updates):
    for sender, update in zip(mesh.senders.values(), updates, strict=True):
        sender.absorb(np.float32(update), 1, 10)
    mesh.send()


def noise(mesh):
    return mesh.numbers.normal(0, 1e-2, (len(mesh.senders), len(mesh.values)))


def test_the_length_of_a_sparse_update_is_known():
    mesh = Mesh(size=SIZE, weights=[5] * 4).begin()
    updates = noise(mesh) * (np.arange(SIZE) % 16 == 1)
    send(mesh, updates)
    found = mesh.finish().sketches.norm(mesh.ids[0])
    assert found == pytest.approx(np.linalg.norm(updates[0]) / 4, rel=0.3)


def test_silent_members_answer_together_for_the_rest_of_the_sum():
    mesh = Mesh(7, size=SIZE, weights=[5] * 7).begin()
    send(mesh, noise(mesh) * [*[[1]] * 6, [20]])
    mesh.add_slices()
    mesh.commit()
    for member in (silent := {*mesh.ids[5:]}):
        mesh.restart(member)
    mesh.talk()
    sketches = mesh.commit().sketches
    assert sketches.unstated == silent
    assert all(sketches.norm(each) > 10 * sketches.norm(mesh.ids[0]) for each in silent)


@pytest.mark.parametrize(
    ("weights", "factors", "found"),
    [
        ([5, 5, 5, 5], [1, 1, 1, 1e4], [3]),
        ([5, 5, 5, 5000], [1, 1, 1, 1000], []),
        ([10**6, 10**6, 10**6, 1], [1, 1, 1, 1], []),
    ],
    ids=["absurd", "more data and more steps", "drowned in blur"],
)
def test_sketched_sizes_allow_for_a_members_share(weights, factors, found):
    first = np.split(np.random.default_rng(0).normal(0, 0.1, SIZE), [SIZE - 10])
    mesh = Mesh(weights=weights, first=first).begin()
    send(mesh, noise(mesh) * np.c_[factors])
    while (sketches := mesh.finish().sketches) is None:
        mesh.send()
    norms, shares, _ = sketches.lengths()
    assert [*by_size(norms, norms, shares, 1)] == [mesh.ids[each] for each in found]


def test_the_blur_does_not_bias_the_cosines():
    mesh = Mesh(size=SIZE, weights=[5] * 4).begin()
    updates = (noise(mesh) + noise(mesh)[0]) * [[1], [1], [1], [-1]]
    updates[:, 0] = 0.15
    send(mesh, updates)
    found = mesh.finish().sketches.compared()
    true = Round.of({member: updates[mesh.ids.index(member)] for member in found.members})
    assert 1.5 / CELLS**0.5 < found.error < 0.1
    assert found.cosines == pytest.approx(true.cosines, abs=3 * found.error)


def test_a_tensor_whose_values_all_move_alike_does_not_drown_the_sketch():
    first = np.split(np.zeros(SIZE), [SIZE - 512])
    mesh = Mesh(weights=[5] * 4, first=first).begin()
    updates = noise(mesh)
    updates[:, -512:] = 0.4
    send(mesh, updates)
    while (sketches := mesh.finish().sketches) is None:
        mesh.send()
    assert sketches.compared().error < 0.04


def test_a_member_whose_sketch_is_all_blur_hardly_counts_among_the_others():
    mesh = Mesh(size=SIZE, weights=[20_000, 2000, 2000, 2]).begin()
    send(mesh, noise(mesh))
    while (sketches := mesh.finish().sketches) is None:
        mesh.send()
    found = sketches.compared()
    weights = dict(zip(found.members, found.others(mesh.ids[1]), strict=True))
    assert [weights[each] for each in mesh.ids] == pytest.approx([0.5, 0, 0.5, 0], abs=0.05)


def test_the_errors_of_sketches_do_not_make_a_constant_opponent_look_negated():
    mesh = Mesh(size=SIZE, weights=[5] * 4).begin()
    updates = (noise(mesh) + noise(mesh)[0]) * [[1], [1], [1], [-1]]
    sketched = []
    for _ in range(8):
        send(mesh, updates)
        sketched.append(mesh.finish().sketches)
    step, rounds = -updates.mean(axis=0), [each.compared() for each in sketched]
    way = np.float32(step / np.linalg.norm(step))
    pulls, echoes = zip(*(np.stack([it.pulls(way)] * 8, axis=-1) for it in sketched), strict=True)
    assert suspects(rounds) == {mesh.ids[3]}
    assert not by_response(rounds, Path(np.tile(step, (8, 1)), pulls, echoes), 8)
    own = rounds[0].members.index(mesh.ids[3])
    errors = np.array([each[:, 0] for each in pulls])
    measured = np.cov(errors[:, own], np.delete(errors, own, axis=1).mean(axis=1))[0, 1]
    assert 0.2 < measured / np.mean([each[own, 0] for each in echoes]) < 3


def test_a_minority_can_neither_remove_the_blur_nor_more_than_double_it():
    honest = [level_of(1000.0)] * 5
    usual = amplitude(honest, 1 << 61, 3)
    assert amplitude([*honest, 0, 0], 1 << 61, 3) == usual >= 1000
    assert amplitude([*honest, 255, 255], 1 << 61, 3) <= 2 * usual


@pytest.mark.parametrize("small_bias", [False, True])
def test_a_negated_update_shows_in_its_sketch_although_it_asks_for_most_blur(small_bias):
    mesh = Mesh(size=SIZE, weights=[5] * 4)
    mesh.anchor.array.view(np.float32)[-10:] /= 32 if small_bias else 1
    way = noise(mesh.begin())[0]
    updates = (noise(mesh) + way) * [[1], [1], [1], [-1]]
    updates[3, 0] = 1.0
    send(mesh, updates)
    sketches = mesh.finish().sketches
    for member, update in zip(mesh.ids, updates, strict=True):
        expected = -update @ way / 4
        assert sketches.step(member) @ way == pytest.approx(expected, rel=0.2)
        assert abs(sketches.step(member, decoy=1) @ way) < 0.2 * abs(expected)


@pytest.mark.parametrize("cause", ["restore", "discarded sum"])
def test_a_repeated_round_does_not_reveal_the_update_of_a_missing_member(cause):
    mesh = Mesh(size=SIZE, seed=3, weights=[5] * 4).begin()
    for sender in mesh.senders.values():
        sender.varies_repeats = True
    updates = noise(mesh)
    if cause == "restore":
        for sender in mesh.senders.values():
            sender.on_change(Restored(1, 0, 1))
    else:
        make_liar(mesh.senders[mesh.ids[3]], lambda: "statement", mesh.chance)
        send(mesh, updates)
        assert mesh.finish().problems
    mesh.kill(mesh.ids[3])
    before = mesh.values
    send(mesh, updates[:3])
    mesh.finish()
    shares, *_ = np.linalg.lstsq(updates[:3].T, 3 * (before - mesh.values), rcond=None)
    assert 0.12 < shares.min() < shares.max() - 0.05 < 1.83
    mesh.right_round()
