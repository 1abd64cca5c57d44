"""The 64-bit updates of secure aggregation in exact rounds."""

from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.aggregation.sums import wide
from shoal.aggregation.sums.messages import GROUP_MAX, Update, parse_wide_message
from shoal.aggregation.sums.ring import WIDE, QuantizedUpdate
from shoal.aggregation.sums.sum import added
from shoal.compression.dense import WEIGHT_MAX, whole
from shoal.compression.select import NonFiniteError
from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import DeltaError
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema

SIZES = (wide.FULL_VALUES, 3)
SCHEMA = ModelSchema(tuple(TensorSchema(f"t{size}", (size,), dtype=FLOAT32) for size in SIZES))
ONES = np.ones(sum(SIZES), np.float32)
FULL = wide.full_positions(SCHEMA)
quantize = partial(wide.quantize, full=FULL)


def model_of(values):
    return Anchor(SCHEMA, np.float32(values).view(np.int32))


def total(updates):
    return QuantizedUpdate.of(added(each.words for each in updates))


def mean_of(updates, weights, model, groups=1):
    words = [quantize(*each, model) for each in zip(updates, weights, strict=True)]
    sums = [total(words[group::groups]) for group in range(groups)]
    return wide.Mean(sums, model, FULL).of(whole(SCHEMA.layout))


@settings(max_examples=40, deadline=None, derandomize=True, database=None)
@given(
    exponents=st.tuples(st.integers(-30, 30), st.integers(-30, 30)),
    weights=st.lists(st.integers(1, 10**8), min_size=2, max_size=GROUP_MAX),
    groups=st.integers(1, 2),
)
def test_the_mean_is_as_precise_as_the_weights_at_any_scale(exponents, weights, groups):
    scales = np.repeat(10.0 ** np.array(exponents), SIZES)
    updates = np.float32(scales * np.random.default_rng(1).normal(size=(len(weights), len(ONES))))
    found = mean_of(updates, weights, model_of(-scales), groups)
    assert (abs(found - np.average(np.float64(updates), 0, weights)) <= scales * 2**-24).all()


def test_a_tensor_of_zeros_can_change():
    found = mean_of([130 * ONES, 1e-3 * ONES], [1, 3], model_of(0 * ONES))
    assert np.allclose(found, (130 + 3e-3) / 4, rtol=0, atol=1e-8)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_whole_group_cannot_wrap_around(sign):
    model, weight = model_of(0.99 * ONES), 2**10
    assert (
        mean_of([sign * 2.0**24 * ONES] * GROUP_MAX, [weight] * GROUP_MAX, model) == sign * 2.0**24
    ).all()
    with pytest.raises(wide.OutOfRange, match="too large"):
        quantize(sign * 2.0**25 * ONES, weight, model)
    largest = np.float32([0] * SIZES[0] + [sign * np.finfo(np.float32).max] * SIZES[1])
    assert (mean_of([largest] * GROUP_MAX, [WEIGHT_MAX] * GROUP_MAX, model) == largest).all()


def test_an_update_that_rounding_would_lose_is_refused():
    with pytest.raises(wide.OutOfRange, match="too small"):
        quantize(1e-12 * ONES, 1, model_of(0 * ONES))


def test_a_sum_of_long_integers_reveals_nothing_of_its_parts():
    def summed(*values):
        parts = (np.float32([0] * SIZES[0] + [each] * SIZES[1]) for each in values)
        return total(quantize(each, 1, model_of(ONES)) for each in parts).full

    assert summed(1e30, -1e30, 3) == summed(1, 1, 1)


@pytest.mark.parametrize(("weight", "sent"), [(0, 0), (2**70, WEIGHT_MAX)])
def test_the_weight_is_kept_in_range(weight, sent):
    assert quantize(ONES / 2**20, weight, model_of(ONES)).levels[-1] == sent


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_values_that_are_not_finite_are_refused(value):
    with pytest.raises(NonFiniteError):
        quantize(np.append(ONES[1:], np.float32(value)), 1, model_of(ONES))


def test_a_frame_round_trips_and_must_match_the_model():
    words = quantize(-ONES, 7, model_of(ONES))
    frame = Update(WIDE, words).to_bytes()
    found = parse_wide_message(frame + b"\2", SCHEMA, len(FULL))
    assert np.array_equal(found.quantized.levels, words.levels)
    assert (found.quantized.full, found.basis) == (words.full, 2)
    for wrong in (b"", frame[:-8], frame + b"\0", b"K" + frame[1:], b"U\x06" + frame[2:]):
        with pytest.raises(DeltaError):
            parse_wide_message(wrong, SCHEMA, len(FULL))
