"""The vectors that a node shares with its training process: P float32 values each, in one file.

The file is sparse and lives in memory. A vector uses memory only between being written and being
released.
"""

import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from shoal.training.errors import TrainingError

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

    from shoal.compression.codec import SparseDelta
    from shoal.compression.layout import Layout

COUNT = 4
# The slots: the next starting point, the deltas of odd and even rounds, and weights to evaluate.
WEIGHTS_IN, DELTA_OUT, EVALUATE_IN = 0, (1, 2), 3


def file_bytes(parameters: int) -> int:
    """The size of the file."""
    return 4 * COUNT * parameters


class SharedVectors:
    """The vectors, by number."""

    def __init__(self, descriptor: int, parameters: int) -> None:
        """Map the file with this descriptor. Raises TrainingError if its size is wrong."""
        import torch

        size = os.fstat(descriptor).st_size
        if size != file_bytes(parameters):
            raise TrainingError(
                f"the training process and the node have different models: {parameters} "
                f"parameters need {file_bytes(parameters)} bytes of shared memory, but the "
                f"node provided {size}"
            )
        self._map = mmap.mmap(descriptor, size)
        values = torch.frombuffer(self._map, dtype=torch.float32)
        self._vectors = values.view(COUNT, parameters).unbind()

    def __getitem__(self, number: int) -> "torch.Tensor":
        return self._vectors[number]

    def delta_of(self, round: int) -> "torch.Tensor":
        """Return a round's slot. It holds the starting point, then the delta until round + 2."""
        return self._vectors[DELTA_OUT[round % 2]]

    def write_delta(self, delta: "SparseDelta") -> None:
        """Write a sparse delta into the slots that otherwise hold dense deltas."""
        parts = self._parts_of_delta(delta.layout, delta.kept_per_chunk)
        for part, values in zip(parts, (delta.centroids, delta.indices, delta.codes), strict=True):
            part[...] = values

    def read_delta(self, layout: "Layout", kept_per_chunk: int) -> "SparseDelta":
        """Copy what `write_delta` wrote."""
        from shoal.compression.codec import SparseDelta, count_codes

        parts = self._parts_of_delta(layout, kept_per_chunk)
        centroids, indices, codes = (part.copy() for part in parts)
        counts = count_codes(codes, layout.kept_per_tensor(kept_per_chunk))
        return SparseDelta(layout, kept_per_chunk, indices, codes, centroids, counts)

    def _parts_of_delta(self, layout: "Layout", kept_per_chunk: int) -> "Iterator[NDArray[Any]]":
        import numpy as np

        from shoal.compression.layout import position_type

        kept = int(layout.kept_per_tensor(kept_per_chunk).sum())
        shapes = ((len(layout.sizes), 4), (kept,), (kept,))
        types = (np.float32, position_type(layout.total), np.uint8)
        start = len(self._map) // COUNT * min(DELTA_OUT)
        for shape, kind in zip(shapes, types, strict=True):
            part = np.ndarray(shape, kind, self._map, start)
            start += part.nbytes
            yield part

    def forget(self, number: int) -> None:
        """Release a vector's memory until it is written again, if the system supports that.

        Only the training process may call this. It blocks all Python threads, and the system may
        have to wait for the other process.
        """
        size = len(self._map) // COUNT
        # Release only whole pages, since the neighbouring vectors share the first and the last one.
        start = -(-number * size // mmap.PAGESIZE) * mmap.PAGESIZE
        end = (number + 1) * size // mmap.PAGESIZE * mmap.PAGESIZE
        if end > start and hasattr(mmap, "MADV_REMOVE"):
            with suppress(OSError):
                self._map.madvise(mmap.MADV_REMOVE, start, end - start)

    def close(self) -> None:
        """Drop the vectors. Their memory is freed once the other process has exited too."""
        self._vectors = ()
