"""What the statements of a sliced round bound and show, and what they hide."""

import numpy as np
import pytest

from shoal.aggregation.rules.sliced import EXCESSIVE
from shoal.aggregation.sliced.blur import amplitude, level_of
from shoal.aggregation.sliced.limits import LENGTH_FACTOR, WEIGHT_BITS
from shoal.aggregation.sliced.scale import Mean, Scale
from shoal.aggregation.weighting.screening import STRIKES, Result, doubted
from shoal.gossip.terms import Restored
from tests.aggregation.sliced.test_rounds import Mesh

SIZE = 1 << 17


def send(mesh, updates):
    for sender, update in zip(mesh.senders.values(), updates, strict=True):
        sender.absorb(np.float32(update), 1, 10)
    mesh.send()


def noise(mesh):
    return mesh.numbers.normal(0, 1e-2, (len(mesh.senders), len(mesh.values)))


def test_a_sum_that_is_zero_wherever_it_is_sampled_keeps_its_unit():
    model = Mesh(size=SIZE, weights=[5] * 4).anchor
    dense, sparse = np.ones(SIZE, np.uint32), np.zeros(SIZE, np.uint32)
    sparse[1] = 7
    units = [Mean(each, 20, model, Scale()).unit(model.schema.layout) for each in (dense, sparse)]
    assert units[0] == units[1] > 0


def test_a_sum_with_an_enlarged_update_is_discarded_and_an_honest_sender_scales_down():
    mesh = Mesh(size=SIZE, weights=[5] * 4).begin()
    before, updates = mesh.values, noise(mesh) * [[1], [1], [1], [4 * LENGTH_FACTOR]]
    send(mesh, updates)
    outcome = mesh.finish()
    assert outcome.problems == (EXCESSIVE,) and (mesh.values == before).all()
    assert outcome.sketches.limits.exceeded == {mesh.ids[3]} and not outcome.blamed
    send(mesh, updates)
    assert not mesh.finish().problems
    assert np.linalg.norm(mesh.values - before) < LENGTH_FACTOR * np.linalg.norm(updates[0]) / 4


@pytest.mark.parametrize(
    ("factor", "counts"), [(1 << WEIGHT_BITS, True), (2 << WEIGHT_BITS, False)]
)
def test_a_weight_is_limited_by_the_others(factor, counts):
    mesh = Mesh(weights=[100, 100, 100, 100 * factor]).begin()
    mesh.train()
    assert mesh.finish().problems == (() if counts else (EXCESSIVE,))
    mesh.train()
    assert not mesh.finish().problems


def test_silence_does_not_escape_the_limit_and_proves_little():
    mesh = Mesh(7, size=SIZE, weights=[5] * 7).begin()
    send(mesh, noise(mesh) * [*[[1]] * 6, [1e5]])
    mesh.add_slices()
    mesh.commit()
    for member in (silent := {*mesh.ids[5:]}):
        mesh.restart(member)
    mesh.talk()
    outcome = mesh.commit()
    assert outcome.problems == (EXCESSIVE,)
    assert outcome.sketches.limits.exceeded == outcome.sketches.unstated == silent
    results = doubted(dict.fromkeys(mesh.ids[4:], Result(STRIKES, "")), silent)
    assert [each.strikes for each in results.values()] == [STRIKES, 1, 1]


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
    updates[3, 0] = 3.0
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
        send(mesh, updates * [[1], [1], [1], [4 * LENGTH_FACTOR]])
        assert mesh.finish().problems
    mesh.kill(mesh.ids[3])
    before = mesh.values
    send(mesh, updates[:3])
    mesh.finish()
    shares, *_ = np.linalg.lstsq(updates[:3].T, 3 * (before - mesh.values), rcond=None)
    assert 0.12 < shares.min() < shares.max() - 0.05 < 0.95
    mesh.right_round()
