"""Flat float32 vectors: NumPy arrays in a node, and tensors in the training process.

Code that accepts both uses only the operators that they have in common, so it needs no torch and
rounds identically in both.
"""

import math
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from torch import Tensor as Tensor
else:
    # An alias is evaluated on demand, so `inspect.signature` works without torch.
    type Tensor = resolve_name("torch:Tensor")

type Array = NDArray[np.float32]
type Vector = Array | Tensor

# The number of values that are processed at a time, so that temporary arrays fit the CPU cache.
BLOCK = 1 << 15


def blocks(vector: Vector, start: int = 0, end: int | None = None) -> Iterator[slice]:
    """Split a range of a vector into blocks for in-place arithmetic; a GPU gets larger ones."""
    end = len(vector) if end is None else end
    on_cpu = isinstance(vector, np.ndarray) or vector.device.type == "cpu"
    length = BLOCK if on_cpu else 1 << 24
    return (slice(at, min(at + length, end)) for at in range(start, end, length))


def norm(values: Array) -> float:
    """Return the L2 norm. `numpy.linalg.norm` would use BLAS threads, which slow down training."""
    parts = (values[block] for block in blocks(values))
    return math.sqrt(sum(float(np.einsum("i,i", part, part)) for part in parts))
