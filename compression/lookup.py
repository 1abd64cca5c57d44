"""Replaces 2-bit codes by their values, which is most of the work of applying a dense delta."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.compression.layout import PIECE, pieces

# The product of a 32-bit word with this has the low two bits of each byte in its top byte.
GATHER = np.uint32(1 << 24 | 1 << 18 | 1 << 12 | 1 << 6)
# The four codes in each such byte, [256, 4].
CODES_OF_BYTE = np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3


def looked_up(
    values: NDArray[Any], codes: NDArray[np.uint8], start: int, end: int
) -> Iterator[tuple[slice, NDArray[Any]]]:
    """Yield the pieces of a range of the codes, each with `values[codes[piece]]`."""
    rest = end - (end - start) % PIECE
    if start < rest:
        # NumPy copies four values per index almost as fast as one.
        table = values.take(CODES_OF_BYTE)
        for piece in pieces(start, rest):
            packed = codes[piece].view("<u4") * GATHER >> 24
            yield piece, table.take(packed, axis=0, mode="clip").reshape(-1)
    if rest < end:
        yield slice(rest, end), values.take(codes[rest:end], mode="clip")
