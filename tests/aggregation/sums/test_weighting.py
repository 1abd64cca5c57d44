"""A member's weight and its rounding under weighted secure aggregation."""

import numpy as np
import pytest

from shoal.aggregation.sums.step import Step, quantize
from shoal.aggregation.sums.weighting import Weighting
from tests.gossip.builders import SCHEMA

P, T, HALF = SCHEMA.layout.total, len(SCHEMA.tensors), 1e-3


def after_a_sum(size, mean_size):
    weighting = Weighting(lambda: size, np.random.default_rng(0))
    weighting.on_sum(Step(frozenset(), np.zeros(P, np.int32), (HALF,) * T, mean_size))
    return weighting


def test_the_first_update_is_quantized_as_without_weights():
    error = np.random.default_rng(0).standard_normal(P, dtype=np.float32) * HALF
    sent = Weighting(lambda: 640, np.random.default_rng(0)).quantize(error, SCHEMA)
    plain = quantize(error, SCHEMA)
    assert np.array_equal(sent.levels, plain.levels)
    assert sent.magnitudes.tolist() == [*plain.magnitudes, 640]


@pytest.mark.parametrize(("value", "mean"), [(0, 0), (0.1, 0.1), (-2.2, -2.2), (50, 3), (-50, -3)])
def test_later_updates_are_unbiased_within_the_levels_of_the_last_sum(value, mean):
    sent = after_a_sum(1, 1.0).quantize(np.full(P, value * HALF, np.float32), SCHEMA)
    assert (2.0 * sent.levels - 3).mean() == pytest.approx(mean, abs=0.03)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_residual_that_is_not_finite_has_no_magnitude(value):
    sent = after_a_sum(1, 1.0).quantize(np.full(P, value, np.float32), SCHEMA)
    assert sent.levels.max() <= 3 and not sent.magnitudes[:T].any()


@pytest.mark.parametrize(("mean_size", "weight"), [(400.0, 0.25), (10.0, 3), (0.0, 3)])
def test_the_weight_is_the_relative_size_up_to_a_cap(mean_size, weight):
    assert after_a_sum(100, mean_size).weight == weight
