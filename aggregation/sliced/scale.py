"""An update as words of 32 or 64 bits.

    word = round(update * weight / (unit_t * 2^shift))        unit_t: see `_units`

With its keys, each member asks for the shift that would have suited its last update, and a round
uses the largest. If a member has no such update, or 32 bits are too few for it, the words have 64
bits and the shift is 0. The L2 norm of the words is limited, so that a sketch of them does not wrap
around, and shows whether a member has kept to that limit.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.sliced.blur import BLOCK, BLOCK_FACTOR, ROOM_BITS, level_of
from shoal.aggregation.sliced.sketch import Unsigned, signed
from shoal.aggregation.sums.wide import ROUNDING_MAX, OutOfRange, largest_weights, rounded, units_of
from shoal.compression.dense import Piece, pieces
from shoal.compression.layout import Layout
from shoal.compression.select import NonFiniteError
from shoal.compression.vectors import Array
from shoal.gossip.anchor import Anchor

# In place of a shift: the member needs 64 bits; it needs them for the round that has begun.
ASK_WIDE, ASK_AGAIN = 255, 254
# An update may be this many times as large as its member's last one.
HEADROOM = 16
# Beside much larger updates, rounding may change one by this share of its norm.
COARSE_MAX = 2.0**-5
SAMPLED = 1 << 13
# The unit of a tensor with small weights is raised toward the usual one by up to this factor.
RAISED_UNIT_MAX = 64


class TooNarrow(Exception):
    """An update does not fit the 32 bits of this round."""


class Scale(NamedTuple):
    """The words of one round."""

    bits: int = 64
    shift: int = 0

    @classmethod
    def agreed(cls, asked: Iterable[int]) -> Scale:
        """Return the scale for what the members have asked for."""
        shift = max(asked, default=ASK_WIDE)
        return cls() if shift >= ASK_AGAIN else cls(32, shift)

    @property
    def dtype(self) -> str:
        """The type of a word in NumPy."""
        return f"<u{self.bits // 8}"

    @property
    def norm_max(self) -> int:
        """The largest L2 norm of a member's words."""
        return 1 << self.bits - 3


def _units(largest: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the units of sums/wide.py, but closer together.

    A bias that began at zero changes as much as any tensor. In its own units, it would fill the
    sketch and set the blur, and nothing could be measured of the other tensors.
    """
    usual = np.sort(largest)[len(largest) // 2]
    return units_of(np.maximum(largest, np.minimum(usual, RAISED_UNIT_MAX * largest)))


class Words:
    """One member's weighted update, before it is rounded; raises NonFiniteError.

    model: the trainable weights that the round started from. members: how many may take part.
    """

    def __init__(self, update: Array, weight: int, model: Anchor, members: int) -> None:
        self._update, self._layout, self._members = update, model.schema.layout, members
        largest = largest_weights(model)
        self._units, self._is_unscaled, self._weight = _units(largest), largest == 0, weight
        # For each chunk: the sum of its squares, the largest, and the blur for its blocks.
        self._squares, most, blur = np.empty((3, len(largest)))
        for piece in pieces(self._layout):
            starts = self._layout.chunk_offsets[piece.chunks] - piece.values.start
            squares = np.square(update[piece.values], dtype=np.float64)
            blocks = np.union1d(starts, np.arange(0, len(squares), BLOCK))
            sums, firsts = np.add.reduceat(squares, blocks), np.searchsorted(blocks, starts)
            self._squares[piece.chunks] = np.add.reduceat(sums, firsts)
            blur[piece.chunks] = np.maximum.reduceat(sums, firsts) * (BLOCK_FACTOR**2 / BLOCK)
            most[piece.chunks] = np.maximum.reduceat(squares, starts)
        if not np.isfinite(self._squares).all():
            raise NonFiniteError
        self._norm = weight * math.sqrt((self._squares / self._units**2).sum())
        self._largest = weight * math.sqrt((most / self._units**2).max())
        self._blur = max(self._largest, weight * math.sqrt((blur / self._units**2).max()))

    def _excess(self, scale: Scale) -> float:
        """By what factor the words exceed the limit of their norm, their sum or their blur."""
        most = max(self._norm, self._largest * self._members / 2, self._blur * 2**ROOM_BITS)
        return math.ldexp(most / scale.norm_max, -scale.shift)

    def level(self, scale: Scale) -> int:
        """Return the level of the blur that these words need."""
        return level_of(math.ldexp(self._blur, -scale.shift))

    def _error(self, shift: int, chunks: NDArray[np.bool_] | slice = slice(None)) -> float:
        """The share of the update's norm by which rounding changes these chunks."""
        if not (self._weight and self._squares.any()):
            return 0.0
        steps = np.ldexp(self._units, shift) / self._weight
        errors = np.minimum(self._squares, np.diff(self._layout.chunk_offsets) * steps**2 / 12)
        return math.sqrt(errors[chunks].sum() / self._squares.sum())

    @property
    def asked(self) -> int:
        """What to ask for, if the next update is like this one."""
        shift = max(0, math.frexp(HEADROOM * self._excess(Scale(32)))[1])
        return ASK_WIDE if shift and self._error(shift) > ROUNDING_MAX else min(shift, ASK_WIDE)

    def rounded(self, scale: Scale) -> Unsigned:
        """Return the words; raises TooNarrow or OutOfRange."""
        is_coarse = scale.shift and self._error(scale.shift) > COARSE_MAX
        if scale.bits == 32 and (self._excess(scale) > 1 or is_coarse):
            raise TooNarrow
        if self._excess(scale) > 1:
            raise OutOfRange("large")
        if self._error(0, self._is_unscaled) > ROUNDING_MAX:
            raise OutOfRange("small")
        words = np.empty(len(self._update), scale.dtype)
        factors = self._weight / np.ldexp(self._units, scale.shift)
        for piece, values in rounded(self._update, factors, self._layout):
            signed(words)[piece.values] = values
        return words


class Mean:
    """The weighted mean of the updates, from the sums of their words and of their weights."""

    def __init__(self, words: Unsigned, weight: int, model: Anchor, scale: Scale) -> None:
        self._words, self.weight = signed(words), weight
        self.factors = np.ldexp(_units(largest_weights(model)), scale.shift) / max(1, weight)

    def unit(self, layout: Layout) -> float:
        """Return the length of the mean divided by that of the words, from a sample of them."""
        places = np.arange(0, layout.total, layout.total // SAMPLED | 1)
        words = self._words[places].astype(np.float64)
        # The sample can miss every word of a sparse sum, and a unit of 0 would blind the screening.
        words += not words.any()
        factors = self.factors[np.searchsorted(layout.chunk_offsets, places, "right") - 1]
        return float(np.linalg.norm(words * factors) / np.linalg.norm(words))

    def of(self, piece: Piece) -> NDArray[np.float64]:
        """Return the mean of a piece."""
        values = np.repeat(self.factors[piece.chunks], piece.sizes)
        values *= self._words[piece.values]
        return values
