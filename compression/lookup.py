"""Replaces 2-bit codes by their values, which is most of the work of applying a dense delta."""

from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.compression.layout import PIECE

# The product of a 32-bit word with this has the low two bits of each byte in its top byte.
GATHER = np.uint32(1 << 24 | 1 << 18 | 1 << 12 | 1 << 6)
# The four codes in each such byte, [256, 4].
CODES_OF_BYTE = np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3
# With fewer codes per tensor, a table for all bytes costs more than it saves.
FOURS_FROM = 2 * CODES_OF_BYTE.size


class Piece(NamedTuple):
    """A range of the codes, and the tensors that it covers."""

    codes: slice
    tensors: slice
    # Whether its codes are looked up in fours, which then must not span two tensors.
    in_fours: bool
    # For each lookup, where the entries of its tensor begin. None if there is only one tensor.
    starts: NDArray[np.unsignedinteger] | None


def looked_up(
    table: NDArray[Any], codes: NDArray[np.uint8], per_tensor: NDArray[np.int64]
) -> Iterator[tuple[slice, NDArray[Any]]]:
    """Yield the pieces of the codes, each with the entries of `table` [T, 4] for its codes.

    per_tensor: int64 [T], how many codes each tensor has.
    """
    for (tensors, in_fours), run in groupby(_pieces(tuple(per_tensor.tolist())), _same_entries):
        entries: NDArray[Any] = table[tensors].reshape(-1)
        if in_fours:
            # NumPy copies four values per index almost as fast as one.
            entries = table[tensors].take(CODES_OF_BYTE, axis=1, mode="clip").reshape(-1, 4)
        for piece in run:
            indices: NDArray[Any] = codes[piece.codes]
            if in_fours:
                indices = indices.view("<u4") * GATHER >> 24
            if piece.starts is not None:
                indices = indices + piece.starts
            yield piece.codes, entries.take(indices, axis=0, mode="clip").reshape(-1)


def _same_entries(piece: Piece) -> tuple[slice, bool]:
    return piece.tensors, piece.in_fours


@lru_cache(maxsize=4)
def _pieces(per_tensor: tuple[int, ...]) -> list[Piece]:
    """Split large tensors and join small ones, so that NumPy's cost per call hardly matters."""
    offsets, cuts = np.cumsum((0, *per_tensor)), [0]
    for start, end in pairwise(offsets.tolist()):
        if end - cuts[-1] > PIECE:
            cuts += range(start, end, PIECE)
    return [_piece(offsets, *each) for each in pairwise(sorted({*cuts, sum(per_tensor)}))]


def _piece(offsets: NDArray[np.int64], start: int, end: int) -> Piece:
    first, last = int(offsets.searchsorted(start, "right")) - 1, int(offsets.searchsorted(end))
    sizes = np.diff(offsets[first : last + 1].clip(start, end))
    in_fours = bool(sizes.mean() >= FOURS_FROM and not (sizes % 4).any())
    entries, lookups = (len(CODES_OF_BYTE), sizes // 4) if in_fours else (4, sizes)
    total, starts = entries * len(sizes), None
    if len(sizes) > 1:
        starts = np.arange(0, total, entries, dtype=np.min_scalar_type(total)).repeat(lookups)
    return Piece(slice(start, end), slice(first, last), in_fours, starts)
