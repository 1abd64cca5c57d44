"""Copies of a mostly frozen anchor reuse memory, but never memory that is still in use."""

import numpy as np

from shoal.gossip.anchor import Anchor
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema

TENSORS = (
    TensorSchema("trained", (4,), dtype=FLOAT32),
    TensorSchema("frozen", (12,), dtype=FLOAT32),
)


def address(anchor):
    return anchor.array.ctypes.data


def test_a_copy_is_reused_only_once_nothing_refers_to_it():
    first = Anchor(ModelSchema(TENSORS, frozen=1), np.arange(16, dtype=np.int32)).with_state(["m"])
    copy = first.copy()
    copy.array[:4] = copy.array[16:] = -1
    place, kept = address(copy), (copy.trainable.array[1:], copy.data)
    del copy
    for _ in kept:
        other = first.copy()
        assert address(other) != place and (kept[0] == -1).all()
    del kept, _
    reused = other.copy()
    assert address(reused) == place and np.array_equal(reused.array, first.array)
