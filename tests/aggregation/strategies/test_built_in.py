"""Each built-in strategy against its formula, and the check of a strategy's determinism."""

import itertools

import numpy as np
import pytest

from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.strategies.determinism import digest_of, fingerprint, problem_of
from shoal.aggregation.strategies.strategy import Strategy, needs_only_sum

LENGTH, ROUNDS = 50, 6


def mean(updates, weights):
    return weights @ updates


def fedadam(eta=0.1, beta_1=0.9, beta_2=0.99, tau=1e-3):
    m = v = rounds = 0

    def change(updates, weights):
        nonlocal m, v, rounds
        gradient, rounds = weights @ updates, rounds + 1
        m, v = beta_1 * m + (1 - beta_1) * gradient, beta_2 * v + (1 - beta_2) * gradient**2
        # As in Flower, the correction is one round ahead.
        correction = np.sqrt(1 - beta_2 ** (rounds + 1)) / (1 - beta_1 ** (rounds + 1))
        return eta * correction * m / (np.sqrt(v) + tau)

    return change


def diloco(eta=0.7, momentum=0.9):
    history = []

    def change(updates, weights):
        history.insert(0, weights @ updates)
        velocity = sum(momentum**age * each for age, each in enumerate(history))
        return eta * (history[0] + momentum * velocity)

    return change


def trimmed_mean(beta=0.2):
    def change(updates, weights):
        count = max(int(beta * len(updates)), len(updates) >= 3)
        return np.array([np.mean(sorted(each)[count : len(each) - count]) for each in updates.T])

    return change


FORMULAS = {
    "fedavg": lambda: mean,
    "fedprox": lambda: mean,
    "fedadam": fedadam,
    "diloco": diloco,
    "trimmed-mean": trimmed_mean,
    "median": lambda: lambda updates, weights: np.median(updates, axis=0),
}
OPTIONS = (
    ("fedadam", {"eta": 2.0, "beta_1": 0.0, "beta_2": 0.5, "tau": 1e-9}),
    ("diloco", {"eta": 1.0, "momentum": 0.5}),
    ("trimmed-mean", {"beta": 0.49}),
)


@pytest.mark.parametrize("members", [1, 2, 3, 4, 5, 10])
@pytest.mark.parametrize(("name", "options"), [*((each, {}) for each in BUILT_IN), *OPTIONS])
def test_a_strategy_follows_its_formula(name, options, members):
    strategy, formula = BUILT_IN[name](**options), FORMULAS[name](**options)
    state = {each: np.zeros(LENGTH, np.float32) for each in strategy.state}
    chance = np.random.default_rng(members)
    for round in range(1, ROUNDS + 1):
        updates = np.float32(chance.normal(size=(members, LENGTH)))
        weights = chance.dirichlet(np.ones(members))
        expected = formula(np.float64(updates), weights)
        found = strategy.step(strategy.aggregate(updates, weights), state, round)
        assert np.allclose(found, expected, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("value", [-1, 1e7, float("nan"), True, "0.1", None])
@pytest.mark.parametrize("name", ["fedprox", "fedadam", "diloco", "trimmed-mean"])
def test_an_invalid_option_is_refused(name, value):
    for option in vars(BUILT_IN[name]()):
        with pytest.raises(ValueError, match=f"{option} must be a number"):
            BUILT_IN[name](**{option: value})


def test_only_the_robust_strategies_need_more_than_a_sum():
    robust = {name for name, each in BUILT_IN.items() if not needs_only_sum(each())}
    assert robust == {"median", "trimmed-mean"}


def test_built_in_strategies_are_deterministic_and_have_their_own_fingerprints():
    strategies = [each() for each in BUILT_IN.values()]
    strategies += [BUILT_IN[name](**options) for name, options in OPTIONS[:2]]
    assert not any(map(problem_of, strategies))
    assert [*map(fingerprint, strategies)] == [*map(fingerprint, strategies)]
    assert len({*map(fingerprint, strategies)}) == len(strategies)


def stepping(step, *, coordinatewise=True):
    methods = {"step": lambda self, update, state, round: step(update)}
    return type("Own", (Strategy,), methods | {"coordinatewise": coordinatewise})()


def test_the_problems_of_a_strategy_are_named():
    calls = itertools.count()
    assert "NaN" in problem_of(stepping(lambda update: update + np.inf))
    assert "different results" in problem_of(stepping(lambda update: update + next(calls)))
    assert "coordinatewise" in problem_of(stepping(lambda update: update / update.std()))
    assert not problem_of(stepping(lambda update: update / update.std(), coordinatewise=False))
    with pytest.raises(ValueError, match="a vector like one update"):
        problem_of(stepping(lambda update: update[1:]))


def test_a_digest_ignores_only_the_sign_of_zero():
    assert (
        digest_of(np.array([0.0])) == digest_of(np.array([-0.0])) != digest_of(np.array([5e-324]))
    )
