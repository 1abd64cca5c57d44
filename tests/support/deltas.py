"""Test helpers for inspecting a sparse delta."""

import numpy as np
from numpy.typing import NDArray

from shoal.compression.codec import SparseDelta


def tensor_ids(delta: SparseDelta) -> NDArray[np.int64]:
    """The tensor each kept value belongs to: int64 [K], ascending."""
    return np.repeat(np.arange(len(delta.layout.sizes)), delta.counts.sum(axis=1))


def table_ids(delta: SparseDelta) -> NDArray[np.int64]:
    """Where each kept value's centroid stands in a flat [T * 4] table: int64 [K]."""
    return 4 * tensor_ids(delta) + delta.codes
