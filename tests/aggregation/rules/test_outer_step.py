"""A strategy's step on an anchor with frozen weights, a constant and state."""

import numpy as np
import pytest

from shoal.aggregation.rules.outer_step import NOT_FINITE, STRATEGY_FAILED, take_step
from shoal.aggregation.strategies.diloco import DiLoCo
from shoal.aggregation.strategies.fedadam import FedAdam
from shoal.aggregation.strategies.fedavg import FedAvg
from shoal.aggregation.strategies.strategy import Strategy
from shoal.compression.dense import PIECE_VALUES, pieces
from shoal.compression.frame import FrameError
from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema

SIZES = {"weight": PIECE_VALUES + 9, "running_mean": 5, "bias": 3, "frozen": 4}
SCHEMA = ModelSchema(
    tuple(TensorSchema(name, (size,), dtype=FLOAT32) for name, size in SIZES.items()), frozen=1
)
TOTAL = SCHEMA.trainable.layout.total
START = np.float32(np.random.default_rng(1).normal(size=SCHEMA.layout.total))
UPDATE = np.random.default_rng(2).normal(size=TOTAL)


def anchor_for(strategy):
    anchor = Anchor(SCHEMA, START.view(np.int32).copy())
    constant = {TensorSchema("count", (), dtype="I64"): b"12345678"}
    return anchor.with_constants(constant).with_state(strategy.state)


def step(anchor, strategy, update=UPDATE, round=1, statistics=(), positive=()):
    def combined(piece):
        return update[piece.values].copy()

    return take_step(anchor, strategy, combined, round, statistics, positive)


def weights(anchor):
    return anchor.trainable.array.view(np.float32)


def state(anchor):
    return anchor.array[anchor.schema.saved.layout.total :].view(np.float32).reshape(-1, TOTAL)


def test_pieces_give_the_bits_of_one_step_on_the_whole_model():
    strategy, expected = FedAdam(), START[:TOTAL]
    anchor, kept = anchor_for(strategy), {name: np.zeros(TOTAL, np.float32) for name in "mv"}
    others = slice(TOTAL, anchor.schema.saved.layout.total)
    for round in (1, 2, 3):
        assert step(anchor, strategy, UPDATE / round, round) == ()
        expected = np.float32(expected + strategy.step(UPDATE / round, kept, round))
    assert np.array_equal(weights(anchor), expected)
    assert np.array_equal(state(anchor), [kept["m"], kept["v"]])
    assert np.array_equal(anchor.array[others], anchor_for(strategy).array[others])


class Doubling(Strategy):
    def step(self, update, state, round):
        update *= 2
        return update


@pytest.mark.parametrize(("strategy", "gain"), [(DiLoCo(), 0.7 * 1.9), (Doubling(), 2)])
def test_statistics_get_the_update_as_it_is(strategy, gain):
    anchor = anchor_for(strategy)
    step(anchor, strategy, statistics={"running_mean"})
    gains = np.repeat([gain, 1, gain], SCHEMA.trainable.layout.sizes)
    assert np.allclose(weights(anchor), START[:TOTAL] + gains * UPDATE, atol=1e-6)


@pytest.mark.parametrize("strategy", [FedAdam(), DiLoCo()])
@pytest.mark.parametrize("last", [0.3, -0.5])
def test_a_positive_tensor_crosses_zero_only_with_the_mean(strategy, last):
    guarded, free, sent = anchor_for(strategy), anchor_for(strategy), np.array([0.01, 0.0, last])
    lowest = []
    for anchor, positive in ((guarded, {"bias"}), (free, ())):
        weights(anchor)[-3:], seen = 1, []
        for round in range(1, 40):
            update = np.concatenate([UPDATE[:-3], sent - weights(anchor)[-3:]])
            step(anchor, strategy, update, round, positive=positive)
            seen.append(weights(anchor)[-3:].copy())
        lowest.append(np.min(seen, axis=0))
    assert (lowest[1][:2] < 0).all()
    if last > 0:
        assert lowest[0][0] > 0 and lowest[0][1] == 0
    else:
        # A negative mean shows that these are ordinary weights.
        assert np.array_equal(weights(guarded), weights(free)) and weights(free)[-1] < 0
    assert np.array_equal(weights(guarded)[:-3], weights(free)[:-3])


# The last two overflow only as float32, and the very last only in the state.
@pytest.mark.parametrize(
    ("strategy", "value"), [(DiLoCo(), np.nan), (FedAvg(), 1e39), (FedAdam(), 1e30)]
)
def test_a_piece_that_would_not_be_finite_keeps_its_weights_and_state(strategy, value):
    anchor, update = anchor_for(strategy), np.append(UPDATE[:-1], value)
    first, last = (each.values for each in pieces(SCHEMA.trainable.layout))
    assert step(anchor, strategy, update) == (NOT_FINITE,)
    assert np.array_equal(weights(anchor)[last], START[last])
    assert not state(anchor)[:, last].any()
    assert not np.allclose(weights(anchor)[first], START[first])


def test_a_strategy_that_is_not_coordinatewise_sees_the_whole_model():
    class Normalised(Strategy):
        def step(self, update, state, round):
            return update / abs(update).max()

    anchor = anchor_for(Normalised())
    step(anchor, Normalised())
    assert np.array_equal(weights(anchor), np.float32(START[:TOTAL] + UPDATE / abs(UPDATE).max()))


def test_the_sign_of_a_zero_does_not_reach_the_model():
    anchor = anchor_for(FedAvg())
    weights(anchor)[:] = -0.0
    step(anchor, FedAvg(), np.full(TOTAL, -0.0))
    assert not anchor.trainable.array.any()


@pytest.mark.parametrize("wrong", [lambda it: it[1:], lambda it: None, lambda it: 1 // 0])
def test_a_failing_strategy_is_a_gossip_error(wrong):
    class Failing(Strategy):
        def step(self, update, state, round):
            return wrong(update)

    with pytest.raises(GossipError) as caught:
        step(anchor_for(Failing()), Failing())
    assert caught.value.reason == STRATEGY_FAILED


def test_a_bad_frame_is_not_blamed_on_the_strategy():
    def combined(piece):
        raise FrameError("not-finite", "the update contains NaN")

    with pytest.raises(FrameError):
        take_step(anchor_for(FedAvg()), FedAvg(), combined, 1)
