"""A count sketch of words: a few thousand random signed sums, modulo the range of a cell.

It is linear, so the sketches of the summands add up to the sketch of their sum. In each row, every
word is added to one random bucket with a random sign. Words that were fixed before the seed, and
are not all zero, give a row of zeros with a probability of at most 1 / BUCKETS: whatever the other
words do, only one bucket can cancel a given one.

Source: Charikar et al., "Finding frequent items in data streams" (2002).
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from shoal.aggregation.sums.ciphers import KeyStream, derived_key

ROWS, BUCKETS = 4, 2048
CELLS = ROWS * BUCKETS
_PIECE = 1 << 15

type Unsigned = NDArray[np.unsignedinteger[Any]]
type Signed = NDArray[np.signedinteger[Any]]


def _places(seed: bytes, row: int, size: int) -> Iterator[tuple[slice, NDArray[np.intp]]]:
    """Yield the buckets of a piece of the words. Those from BUCKETS on are subtracted."""
    stream = KeyStream(derived_key(seed, b"SHOAL-SKETCH\x01" + bytes([row])), is_aes=True)
    for start in range(0, size, _PIECE):
        drawn = np.frombuffer(stream.read(2 * min(_PIECE, size - start)), "<u2")
        yield slice(start, start + _PIECE), (drawn & 2 * BUCKETS - 1).astype(np.intp)


def sketch(words: NDArray[Any], seed: bytes, dtype: DTypeLike | None = None) -> NDArray[Any]:
    """Return the CELLS sums of some words, row after row. dtype: a wider one for the sums."""
    sums = np.zeros((ROWS, 2 * BUCKETS), dtype or words.dtype)
    for rows in zip(*(_places(seed, row, len(words)) for row in range(ROWS)), strict=True):
        values = words[rows[0][0]].astype(sums.dtype, copy=False)
        for buckets, (_, places) in zip(sums, rows, strict=True):
            np.add.at(buckets, places, values)
    cells: NDArray[Any] = (sums[:, :BUCKETS] - sums[:, BUCKETS:]).ravel()
    return cells


def unsketch(cells: NDArray[np.float64], seed: bytes, size: int) -> NDArray[np.float32]:
    """Return the transpose of `sketch` applied to cells, whose expectation is the words."""
    values = np.zeros(size, np.float32)
    for row, buckets in enumerate((cells / ROWS).astype(np.float32).reshape(ROWS, BUCKETS)):
        both = np.concatenate([buckets, -buckets])
        for piece, places in _places(seed, row, size):
            values[piece] += both[places]
    return values


class Cell:
    """One cell of the sketch, as a function of words of one size."""

    def __init__(self, index: int, seed: bytes, size: int) -> None:
        row, bucket = divmod(index, BUCKETS)
        found = [
            [piece.start + np.flatnonzero(places == each) for each in (bucket, bucket + BUCKETS)]
            for piece, places in _places(seed, row, size)
        ]
        self._added, self._subtracted = map(np.concatenate, zip(*found, strict=True))

    def __call__(self, words: Unsigned) -> int:
        total = sum(words[self._added].tolist()) - sum(words[self._subtracted].tolist())
        return int(total % (1 << 8 * words.itemsize))


def signed(words: Unsigned) -> Signed:
    """Read words in two's complement."""
    return words.view(f"i{words.itemsize}")


def encode_cells(cells: Unsigned) -> bytes:
    """Return the cells, each in the fewest bytes that hold them all with their signs."""
    values = signed(cells)
    width = max(int(values.max()), ~int(values.min())).bit_length() // 8 + 1
    return cells.view(np.uint8).reshape(CELLS, -1)[:, :width].tobytes()


def decode_cells(data: bytes, dtype: np.dtype[Any]) -> Unsigned:
    """Read the result of `encode_cells`."""
    cells, unused = np.zeros(CELLS, dtype), dtype.itemsize - len(data) // CELLS
    given = np.frombuffer(data, np.uint8).reshape(CELLS, -1)
    cells.view(np.uint8).reshape(CELLS, -1)[:, unused:] = given
    values = signed(cells)
    values >>= 8 * unused
    return cells


def squared_norm(cells: Unsigned) -> int:
    """Estimate the squared L2 norm of the words, with the same result on every machine.

    This is the second largest of the rows' estimates, so no single unlucky row decides.
    """
    rows = signed(cells).reshape(ROWS, BUCKETS).astype(np.float64)
    # Each term is rounded to 20 bits of the largest, so that all sums are exact.
    unit = max(0, int(np.abs(rows).max()).bit_length() - 20)
    squares = np.square(np.rint(np.ldexp(rows, -unit))).sum(axis=1)
    return int(np.sort(squares)[-2]) << 2 * unit
