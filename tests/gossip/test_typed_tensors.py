"""Schemas and anchors with float32 weights, constants and a strategy's state."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.gossip.anchor import Anchor
from shoal.gossip.chunks.tree import LEAF_BYTES, leaves_of
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import FLOAT32, ITEM_BYTES, ModelSchema, TensorSchema

LEAF = LEAF_BYTES // 4
CONSTANTS = {
    TensorSchema("mask", (5,), dtype="BOOL"): bytes([1, 0, 1, 1, 0]),
    TensorSchema("ids", (2,), dtype="I64"): np.array([-1, 2**62 + 1], "<i8").tobytes(),
    TensorSchema("half", (3,), dtype="F16"): np.array([1, -2, np.inf], "<f2").tobytes(),
}


def weights_schema(trainable=6, frozen=3):
    sizes = {"weight": trainable, "frozen": frozen}
    return ModelSchema(tuple(TensorSchema(n, (sizes[n],), dtype=FLOAT32) for n in sizes), frozen=1)


def anchor_of(trainable=6, frozen=3, state=("m", "v")):
    weights = torch.arange(1.0, trainable + frozen + 1)
    anchor = Anchor.from_weights(weights_schema(trainable, frozen), weights)
    return anchor.with_constants(CONSTANTS).with_state(state)


def test_the_parts_of_a_schema_are_nested():
    schema = anchor_of().schema
    names = [each.name for each in schema.tensors]
    assert names == ["weight", "frozen", "ids", "half", "mask", "shoal_state.m", "shoal_state.v"]
    parts = (schema.trainable, schema.weights, schema.saved, schema)
    assert [each.layout.total for each in parts] == [6, 9, 9 + 4 + 2 + 2, 17 + 2 * 6]
    assert schema.weights == weights_schema()


def test_constants_are_kept_exactly_and_the_state_starts_as_zeros():
    anchor = anchor_of()
    places = anchor.schema.constant_places()
    assert {tensor: bytes(anchor.data[place]) for tensor, place in places} == CONSTANTS
    assert not anchor.array[anchor.schema.saved.layout.total :].any()


def test_float32_weights_are_kept_exactly_at_any_scale():
    weights = torch.tensor([1e-45, -1e-30, 0.1, 130, -1e30, 3e38, 1, 2, 3])
    anchor = Anchor.from_weights(weights_schema(), weights).with_constants(CONSTANTS)
    assert torch.equal(anchor.with_state(["m"]).to_weights(), weights)
    assert np.array_equal(np.concatenate([*anchor.pieces(4)]), weights.numpy())
    assert not anchor.out_of_range()
    with pytest.raises(ValueError, match="NaN or infinite"):
        Anchor.from_weights(weights_schema(), 2 * weights)


# With the constants, LEAF - 9 frozen values after one weight end at the border of a leaf.
sizes = st.sampled_from([1, LEAF - 9, LEAF - 1, LEAF, LEAF + 1, 3 * LEAF])


@settings(max_examples=60, deadline=None, derandomize=True, database=None)
@given(trainable=sizes, frozen=sizes, state=st.sampled_from([(), ("m",), ("m", "v")]))
def test_cached_leaves_cover_neither_trainable_weights_nor_state(trainable, frozen, state):
    anchor = anchor_of(trainable, frozen, state)
    assert anchor.merkle_leaves() == leaves_of(anchor.data)
    changed = anchor.copy()
    changed.array[:trainable] += 1
    changed.array[anchor.schema.saved.layout.total :] += 1
    assert changed.merkle_leaves() == leaves_of(changed.data)
    assert changed.root() != anchor.root()


def test_a_schema_round_trips_through_json():
    schema = anchor_of().schema
    content = json.loads(json.dumps(schema.to_json()))
    assert ModelSchema.from_json(content, frozen=1, constants=3, state=2) == schema


def test_the_digest_depends_on_each_type():
    weight = TensorSchema("weight", (4,))
    constants = (TensorSchema("other", (4,), dtype=each) for each in ITEM_BYTES)
    schemas = [ModelSchema((weight, each), constants=1) for each in constants]
    schemas.append(ModelSchema((weight, TensorSchema("other", (4,)))))
    assert len({each.digest for each in schemas}) == len(schemas)


@pytest.mark.parametrize(
    "counts",
    [{"constants": 0}, {"constants": 4}, {"state": -1}, {"state": True}, {"frozen": 2}],
    ids=str,
)
def test_counts_that_do_not_fit_the_tensors_are_refused(counts):
    with pytest.raises(GossipError):
        replace(anchor_of().schema, **counts)


@pytest.mark.parametrize(
    "form",
    [
        *({"dtype": each} for each in ("", None, 4, ["F32"], "F8")),
        {"dtype": FLOAT32, "fraction_bits": 0},
        # A constant is never in fixed point.
        {"fraction_bits": 24},
        {},
    ],
    ids=str,
)
def test_an_invalid_constant_is_refused(form):
    content = [*weights_schema().to_json(), {"name": "other", "shape": [2]} | form]
    with pytest.raises(GossipError) as caught:
        ModelSchema.from_json(content, constants=1)
    assert caught.value.reason == "bad-schema"
