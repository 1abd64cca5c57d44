"""The frame of a dense update, for exact rounds.

    "D" | bits u8 | weight u56 | basis u8 | one scale f32 for each chunk (layout.py) | values

All numbers are little-endian. The basis says what the weight counts
(aggregation/weighting/basis.py). With 32 bits, the values are float32 and the scales are 1. With 16
or 8, they are signed integers to multiply by their chunk's scale. A chunk of zeros has the scale 0
and no values, so weights that a member does not train cost almost nothing. Frames are encoded and
decoded a piece at a time.
"""

from collections.abc import Iterator
from itertools import pairwise
from struct import Struct
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.compression.blob import Blob
from shoal.compression.frame import FrameError
from shoal.compression.layout import Layout
from shoal.compression.select import NonFiniteError
from shoal.compression.vectors import Array

TYPES = {32: "<f4", 16: "<i2", 8: "<i1"}
WEIGHT_MAX, BASIS_MAX, _WEIGHT_BITS = 1 << 40, 3, 56
# About this many values of each member are in memory at a time.
PIECE_VALUES = 1 << 16
_HEAD, _TAG = Struct("<cBQ"), b"D"


class Piece(NamedTuple):
    """Neighbouring chunks, their positions in the flat vector, and their sizes."""

    chunks: slice
    values: slice
    sizes: NDArray[np.int64]


def pieces(layout: Layout) -> Iterator[Piece]:
    """Split a flat vector at the borders of chunks."""
    offsets = layout.chunk_offsets
    borders = np.searchsorted(offsets, range(0, layout.total, PIECE_VALUES)).tolist()
    for first, end in pairwise(dict.fromkeys([*borders, len(offsets) - 1])):
        values = slice(int(offsets[first]), int(offsets[end]))
        yield Piece(slice(first, end), values, np.diff(offsets[first : end + 1]))


def whole(layout: Layout) -> Piece:
    """Return all of a flat vector as one piece."""
    sizes = np.diff(layout.chunk_offsets)
    return Piece(slice(0, len(sizes)), slice(0, layout.total), sizes)


def is_dense(frame: Blob) -> bool:
    """Whether a frame is tagged as a dense update."""
    return frame[:1] == _TAG


def dense_bytes(layout: Layout, bits: int) -> int:
    """The size of the largest frame."""
    return _HEAD.size + 4 * int(layout.tensor_chunks[-1]) + layout.total * bits // 8


def encode_dense(update: Array, layout: Layout, *, bits: int, weight: int, basis: int = 0) -> bytes:
    """Encode an update and its sender's weight; raises NonFiniteError."""
    scales, parts = [], []
    for piece in pieces(layout):
        values = update[piece.values]
        starts = layout.chunk_offsets[piece.chunks] - piece.values.start
        largest = np.maximum.reduceat(np.abs(values), starts)
        if not np.isfinite(largest).all():
            raise NonFiniteError
        most = (1 << bits - 1) - 1
        scale = (largest > 0 if bits == 32 else largest / most).astype("<f4")
        if not scale.all():
            values = values[np.repeat(scale > 0, piece.sizes)]
        if bits < 32:
            values = values / np.repeat(scale[scale > 0], piece.sizes[scale > 0])
            values = np.rint(values).clip(-most, most)
        scales.append(scale.data)
        parts.append(values.astype(TYPES[bits], copy=False).data)
    head = _HEAD.pack(_TAG, bits, basis << _WEIGHT_BITS | min(weight, WEIGHT_MAX))
    return b"".join((head, *scales, *parts))


class DenseFrame:
    """An untrusted frame, of which only the scales are in memory. Raises FrameError."""

    def __init__(self, frame: Blob, layout: Layout, *, bits: int) -> None:
        start = _HEAD.size + 4 * int(layout.tensor_chunks[-1])
        if len(frame) < start:
            raise FrameError("bad-frame", "the dense update is truncated")
        tag, found, word = _HEAD.unpack(frame[: _HEAD.size])
        basis, weight = divmod(word, 1 << _WEIGHT_BITS)
        if (tag, found) != (_TAG, bits) or weight > WEIGHT_MAX or basis > BASIS_MAX:
            raise FrameError(
                "bad-frame", f"the update is not a dense one with {bits} bits and a valid weight"
            )
        self.weight: int = weight
        self.basis: int = basis
        self._scales = scales = np.frombuffer(frame[_HEAD.size : start], "<f4")
        is_valid = (scales == 0) | (scales == 1) if bits == 32 else scales >= 0
        sent = np.where(scales > 0, np.diff(layout.chunk_offsets), 0) * (bits // 8)
        self._offsets = np.cumsum(np.append(start, sent))
        if not is_valid.all() or len(frame) != self._offsets[-1]:
            raise FrameError("bad-frame", "the dense update's size does not match its scales")
        self._frame, self._layout, self._bits = frame, layout, bits

    def read(self, piece: Piece) -> Array:
        """Decode a piece; raises FrameError unless its values are finite."""
        first, end = self._offsets[[piece.chunks.start, piece.chunks.stop]].tolist()
        values: Array = np.frombuffer(self._frame[first:end], TYPES[self._bits])
        scales = self._scales[piece.chunks]
        if not scales.all():
            sent, values = values, np.zeros(piece.sizes.sum(), values.dtype)
            values[np.repeat(scales > 0, piece.sizes)] = sent
        if self._bits < 32:
            with np.errstate(all="ignore"):
                values = values * np.repeat(scales, piece.sizes)
        if not np.isfinite(values).all():
            raise FrameError("not-finite", "the dense update contains NaN or infinity")
        return values

    def __iter__(self) -> Iterator[Array]:
        return map(self.read, pieces(self._layout))
