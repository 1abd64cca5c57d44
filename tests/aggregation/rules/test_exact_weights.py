"""Exact rounds against NumPy, for any sizes and magnitudes, with and without secure aggregation."""

from functools import partial

import numpy as np
import pytest

from shoal.aggregation.rules.exact import TOO_FEW, ExactRule
from shoal.aggregation.rules.exact_masked import ExactMaskedRule
from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.sums.wide import FULL_VALUES, OutOfRange
from shoal.aggregation.weighting.basis import MIXED, Basis, Weight
from shoal.gossip.anchor import Anchor
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema
from shoal.node.settings.strategies import installed_strategy
from shoal.recipe.recipe import Recipe
from tests.aggregation.rules.test_rule import Mesh
from tests.aggregation.strategies.test_built_in import FORMULAS

SUMMED = ("fedavg", "fedprox", "fedadam", "diloco")
SETUPS = [*((each, False) for each in BUILT_IN), *((each, True) for each in SUMMED)]
BOTH = pytest.mark.parametrize("secure", [False, True], ids=["plain", "secure"])


def mesh_of(start, weights, name="fedavg", secure=False):
    strategy, start = BUILT_IN[name](), np.array(start, np.float32)
    schema = ModelSchema((TensorSchema("w", start.shape, dtype=FLOAT32),))
    first = Anchor(schema, start.view(np.int32)).with_state(strategy.state)
    rule = partial(ExactMaskedRule if secure else ExactRule, strategy=strategy)
    return Mesh(rule, weights, first=first)


def play(mesh, updates):
    """Run one round, and return the new model and the round's outcome."""
    if isinstance(mesh.rule, ExactMaskedRule) and not mesh.tallies[mesh.ids[0]].begun:
        mesh.keys()
        mesh.commit()
    for me, update in zip(mesh.ids, updates, strict=True):
        mesh.senders[me].absorb(-np.float32(update), 1, 10)
        mesh.publish(me, mesh.senders[me].next_delta(mesh.settled.conditions(mesh.settled.height)))
    outcome = mesh.commit()
    if isinstance(mesh.rule, ExactMaskedRule):
        mesh.keys()
        outcome = mesh.commit()
    return outcome.anchor.array.view(np.float32)[: len(updates[0])].copy(), outcome


@pytest.mark.parametrize(("name", "secure"), SETUPS)
def test_a_round_equals_numpy_for_any_sizes_and_magnitudes(name, secure):
    for seed in range(8):
        random = np.random.default_rng(seed)
        idle, active = random.integers(0, 2), random.integers(3, 6)
        sizes = np.append(np.int64(10 ** random.uniform(0, 12, active)), [0] * idle).astype(int)
        # Each value has its own magnitude. FedAdam's state must hold their squares.
        scales = 10 ** random.uniform(-30, 18 if name == "fedadam" else 36, 200)
        start = np.float32(scales * random.normal(size=200) * (seed % 2))
        updates = np.float32(scales * random.normal(size=(len(sizes), 200)))
        weights = [(int(each), Basis.DATASET) for each in sizes]
        found, outcome = play(mesh_of(start, weights, name, secure), updates)
        change = FORMULAS[name]()(np.float64(updates[:active]), sizes[:active] / sizes.sum())
        np.testing.assert_allclose(found, start + change, rtol=2e-7, atol=1e-44)
        assert not outcome.problems and outcome.conditions.rounds == 1


def test_a_secure_mean_of_a_large_tensor_is_right_or_refused():
    refused = 0
    for seed in range(40):
        random = np.random.default_rng(seed)
        sizes = np.int64(10 ** random.uniform(0, 9, 3))
        start = np.float32(random.normal(size=FULL_VALUES + 1) * 10 ** random.uniform(-9, 9))
        start *= seed % 2
        updates = np.float32(random.normal(size=(3, len(start))) * 10 ** random.uniform(-14, 9))
        try:
            found, _ = play(mesh_of(start, sizes.tolist(), secure=True), updates)
        except OutOfRange:
            refused += 1
            continue
        expected = start + np.average(np.float64(updates), 0, sizes)
        share = 1e-6 if start.any() else 1e-3
        assert np.abs(found - expected).max() <= share * np.abs(expected).max()
    assert 0 < refused < 20


@BOTH
def test_a_round_without_examples_leaves_the_model_and_its_momentum(secure):
    found, outcome = play(mesh_of([1], [0, 0, 0], "diloco", secure), [[5]] * 3)
    assert (found, outcome.problems, outcome.conditions.rounds) == (1, (TOO_FEW,), 1)
    assert not outcome.anchor.array[1:].any()


@BOTH
@pytest.mark.parametrize("highest", [Basis.EXAMPLES, Basis.DATASET])
def test_a_first_round_with_incomparable_weights_does_not_count(secure, highest):
    mesh = mesh_of([0], [(9000, highest), (9000, highest), (40, highest - 1)], secure=secure)
    found, outcome = play(mesh, [[1], [2], [100]])
    assert (found, outcome.problems, outcome.conditions.rounds) == (0, (MIXED[highest],), 0)
    assert not any(each.has_unsent for each in mesh.senders.values())


def test_a_later_round_goes_on_without_an_incomparable_update():
    mesh = mesh_of([0], [(10, Basis.DATASET)] * 3)
    play(mesh, [[0]] * 3)
    mesh.senders[mesh.ids[2]]._round_weight = lambda: Weight(10**6, Basis.STEPS)
    found, outcome = play(mesh, [[1], [2], [100]])
    assert (found, outcome.problems, outcome.conditions.rounds) == (1.5, (MIXED[Basis.DATASET],), 2)


def test_a_strategy_without_weights_takes_any_basis():
    weights = [(1, Basis.STEPS), (5, Basis.EXAMPLES), (9, Basis.DATASET), (9, Basis.DATASET)]
    assert play(mesh_of([0], weights, "trimmed-mean"), [[1], [2], [3], [100]])[0] == 2.5


def test_a_trimmed_mean_waits_for_three_updates_unless_its_mesh_is_older():
    mesh = mesh_of([0], [1, 1, 1], "trimmed-mean")
    assert mesh.tallies[mesh.ids[0]].roll_call(mesh.roster.mesh).minimum == 3
    stored = Recipe.from_json({"strategy": "trimmed-mean", "strategy_options": {"beta": 0.2}})
    strategy = installed_strategy(stored, None)
    assert strategy.aggregate(np.float32([[1], [2], [3], [100]]), np.full(4, 0.25)) == 26.5
    assert strategy.min_updates == 1
