"""Updates as 64-bit integers, for secure aggregation in exact rounds.

    word = round(update * weight / unit_t)        unit_t = 2^-24 of tensor t's largest weight

The weight itself is the last word. Units follow from the certified model, so all members use the
same ones, and the mean is as precise as float32 at any scale. A value is clipped only if it
exceeds the tensor's largest weight by a factor of 2^34 / weight.
"""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from shoal.compression.dense import WEIGHT_MAX, Piece, pieces
from shoal.compression.select import NonFiniteError
from shoal.compression.vectors import Array
from shoal.gossip.anchor import Anchor
from shoal.gossip.masking.ring import QuantizedUpdate
from shoal.gossip.masking.step import by_tensor

PRECISION_BITS = 24
# A tensor of zeros has no scale, so it gets this one.
ZERO_SCALE = 2.0**-4
# Keeps the sum of a group within int64.
WORD_MAX = 2.0**58


def _units(model: Anchor) -> NDArray[np.float64]:
    """The unit of each chunk."""
    tensors = by_tensor(model.array.view(np.float32), model.schema)
    largest = (max(float(each.max()), -float(each.min())) or ZERO_SCALE for each in tensors)
    units = [math.ldexp(1.0, math.frexp(each)[1] - PRECISION_BITS) for each in largest]
    return np.repeat(units, np.diff(model.schema.layout.tensor_chunks))


def quantize(update: Array, weight: int, model: Anchor) -> tuple[QuantizedUpdate, float]:
    """Return the words, and the share of the update's norm that is left after clipping.

    model: the trainable weights that the round started from. Raises NonFiniteError.
    """
    weight, units = min(max(1, weight), WEIGHT_MAX), _units(model)
    words, whole, kept = np.full(len(update) + 1, weight, np.int64), 0.0, 0.0
    for piece in pieces(model.schema.layout):
        unit = np.repeat(units[piece.chunks] / weight, piece.sizes)
        values = update[piece.values].astype(np.float64)
        whole += float(np.square(values).sum())
        if not math.isfinite(whole):
            raise NonFiniteError
        values = values.clip(-WORD_MAX * unit, WORD_MAX * unit)
        kept += float(np.square(values).sum())
        words[piece.values] = np.rint(values / unit)
    share = math.sqrt(kept / whole) if whole else 1.0
    return QuantizedUpdate(words.view(np.uint64), np.empty(0, np.uint32)), share


class Mean:
    """The weighted mean of the updates in the unmasked sums of all groups."""

    def __init__(self, sums: Sequence[QuantizedUpdate], model: Anchor) -> None:
        self._sums = [each.levels.view(np.int64) for each in sums]
        # A Byzantine member can make the weights add up to anything.
        weight = max(1, sum(int(each[-1]) for each in self._sums))
        self._factors = _units(model) / weight if sums else np.empty(0)

    def of(self, parts: Sequence[Piece]) -> NDArray[np.float64]:
        """Return the mean of neighbouring pieces."""
        total = np.zeros(parts[-1].values.stop - parts[0].values.start)
        for each in self._sums:
            total += each[parts[0].values.start : parts[-1].values.stop]
        total *= np.concatenate([np.repeat(self._factors[it.chunks], it.sizes) for it in parts])
        return total
