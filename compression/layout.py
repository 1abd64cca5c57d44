"""How the flat parameter vector is cut into chunks.

A model is one flat vector, the concatenation of its tensors in schema order. Every tensor is cut
into chunks of 4096 values, the last one shorter, and no chunk spans two tensors. The number of
values each chunk sends follows from its size alone, so both ends know how many values a tensor,
and a whole delta, must carry. A frame needs no sizes, and a frame that disagrees with the
receiver's own layout is refused before anything is allocated for it.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

CHUNK = 4096
# Number of kept values processed at a time, so that intermediate results fit the CPU cache.
PIECE = 1 << 15


# Positions in a flat vector, with the dtype that `position_type` returns.
Positions = NDArray[np.int32 | np.int64]


def position_type(total: int) -> type[np.int32 | np.int64]:
    """The smallest dtype for positions in a vector of this length; positions dominate a delta's
    size.
    """
    return np.int32 if total < 1 << 31 else np.int64


def kept_of_chunk(size: int, per_chunk: int) -> int:
    """Values a chunk of `size` sends: ceil(size * per_chunk / 4096), so at least 1."""
    return -(-size * per_chunk // CHUNK)


def spans(sizes: NDArray[np.int64]) -> Iterator[tuple[int, int]]:
    """Where groups of these sizes start and end, one after the other."""
    return pairwise(accumulate(sizes.tolist(), initial=0))


def pieces(start: int, end: int) -> list[slice]:
    """A span of kept values in parts of at most PIECE."""
    return [slice(at, min(at + PIECE, end)) for at in range(start, end, PIECE)]


class Run(NamedTuple):
    """Neighbouring chunks of one size: a contiguous matrix [rows, size] inside the flat vector."""

    start: int
    rows: int
    size: int


@dataclass(frozen=True)
class Layout:
    """Number of elements of each tensor, in schema order."""

    sizes: tuple[int, ...]

    def __post_init__(self) -> None:
        # The schema was checked when it was built, so a bad size here is our own bug.
        assert self.sizes, "a layout has at least one tensor"
        assert min(self.sizes) >= 1, "every tensor has at least one element"

    @cached_property
    def total(self) -> int:
        """P, the length of the flat vector."""
        return sum(self.sizes)

    @cached_property
    def offsets(self) -> NDArray[np.int64]:
        """Flat position where each tensor starts, and P at the end: int64 [T+1], read-only."""
        return _read_only(np.cumsum((0, *self.sizes), dtype=np.int64))

    @cached_property
    def tensor_chunks(self) -> NDArray[np.int64]:
        """Index of each tensor's first chunk, and the number of chunks at the end: int64 [T+1]."""
        sizes = np.asarray(self.sizes, dtype=np.int64)
        chunks = (sizes + (CHUNK - 1)) // CHUNK
        return _read_only(np.concatenate(([0], np.cumsum(chunks))).astype(np.int64))

    @cached_property
    def chunk_offsets(self) -> NDArray[np.int64]:
        """Flat position where each chunk starts, and P at the end: int64 [C+1], read-only."""
        per_tensor = np.diff(self.tensor_chunks)
        within = np.arange(self.tensor_chunks[-1]) - np.repeat(self.tensor_chunks[:-1], per_tensor)
        starts = np.repeat(self.offsets[:-1], per_tensor) + within * CHUNK
        return _read_only(np.append(starts, self.total).astype(np.int64))

    @cached_property
    def positions(self) -> Positions:
        """Every position of the flat vector, read-only. All dense deltas share this array."""
        positions = cast(Positions, np.arange(self.total, dtype=position_type(self.total)))
        positions.setflags(write=False)
        return positions

    @cached_property
    def runs(self) -> tuple[Run, ...]:
        """The chunks in order, neighbours of equal size merged, so that a few passes cover all."""
        sizes = np.diff(self.chunk_offsets)
        first = np.flatnonzero(np.diff(sizes, prepend=0))
        rows = np.diff(first, append=sizes.size)
        return tuple(
            Run(int(self.chunk_offsets[chunk]), int(count), int(sizes[chunk]))
            for chunk, count in zip(first, rows, strict=True)
        )

    def kept(self, per_chunk: int) -> NDArray[np.int64]:
        """Values each chunk sends, by `kept_of_chunk`: int64 [C], read-only."""
        return _kept(self, per_chunk)[0]

    def kept_per_tensor(self, per_chunk: int) -> NDArray[np.int64]:
        """Values each tensor sends, the sum over its chunks: int64 [T], read-only."""
        return _kept(self, per_chunk)[1]


# Every delta needs these several times, and a mesh uses few densities at a time.
@lru_cache(maxsize=8)
def _kept(layout: Layout, per_chunk: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    assert 1 <= per_chunk <= CHUNK, "between 1 and 4096 values are kept of a chunk"
    kept = -(-np.diff(layout.chunk_offsets) * per_chunk // CHUNK)
    return _read_only(kept), _read_only(np.add.reduceat(kept, layout.tensor_chunks[:-1]))


def _read_only(array: NDArray[np.int64]) -> NDArray[np.int64]:
    array.setflags(write=False)
    return array
