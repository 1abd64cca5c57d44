"""Encode a sparse two-bit delta as a frame, and decode it.

A frame encodes which positions of the flat parameter vector change, and which of its tensor's four
centroids each of them takes. `encode` and `decode` only assemble the parts; the fixed fields are in
frame.py, the compressed streams in streams.py, the choice of values in select.py.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.compression.counts import count_planes
from shoal.compression.frame import (
    Frame,
    FrameError,
    max_frame_bytes,
    max_gap_bytes,
    pack_frame,
    parse_frame,
)
from shoal.compression.layout import CHUNK, Layout, Positions
from shoal.compression.lookup import looked_up
from shoal.compression.streams import (
    bytes_to_gaps,
    codes_to_planes,
    compress,
    decompress,
    gaps_to_bytes,
    planes_to_codes,
)
from shoal.compression.vectors import Tensor

__all__ = ["SparseDelta", "decode", "encode", "expand", "max_frame_bytes"]


@dataclass(frozen=True, slots=True, eq=False)
class SparseDelta:
    """The kept values of one delta, K of them.

    indices: [K], strictly ascending positions in the flat vector; codes: uint8 [K], 0..3;
    centroids: float32 [T, 4], ascending (-hi, -lo, +lo, +hi) per tensor; counts: int64 [T, 4],
    how many values of the tensor carry each code.
    """

    layout: Layout
    kept_per_chunk: int
    indices: Positions
    codes: NDArray[np.uint8]
    centroids: NDArray[np.float32]
    counts: NDArray[np.int64]

    def look_up(self, table: NDArray[Any]) -> NDArray[Any]:
        """Look up each kept value's tensor and code in a table [T, 4]; returns [K]."""
        found = np.empty(self.codes.size, dtype=table.dtype)
        for piece, values in self._pieces(table):
            found[piece] = values
        return found

    def add_to(self, vector: NDArray[Any] | Tensor, table: NDArray[Any]) -> None:
        """At each position, add the entry of a table [T, 4] for the value's tensor and code.

        vector: [P], an array, or a tensor on any device. Positions are distinct, so no two
        additions collide, and the result is the same on every device.
        """
        if not isinstance(vector, np.ndarray):
            if vector.device.type != "cpu":
                import torch

                indices = torch.tensor(self.indices, device=vector.device)
                values = torch.from_numpy(self.look_up(table)).to(vector.device)
                vector.index_add_(0, indices, values)
                return
            vector = vector.numpy()
        # `add.at` blocks all other threads, so each call handles only a small piece.
        for piece, part in self._pieces(table):
            if self.kept_per_chunk == CHUNK:
                vector[piece] += part
            else:
                # `add.at` converts other index types at half the speed.
                np.add.at(vector, self.indices[piece].astype(np.intp, copy=False), part)

    def _pieces(self, table: NDArray[Any]) -> Iterator[tuple[slice, NDArray[Any]]]:
        return looked_up(table, self.codes, self.counts.sum(axis=1))

    def scaled(self, scales: NDArray[np.float64]) -> NDArray[np.float32]:
        """What a receiver adds for each code: float32(centroid * scale of its tensor), [T, 4]."""
        return (self.centroids.astype(np.float64) * scales[:, None]).astype(np.float32)

    def values(self, scales: NDArray[np.float64] | None = None) -> NDArray[np.float32]:
        """What a receiver adds at each position, [K]."""
        return self.look_up(self.centroids if scales is None else self.scaled(scales))


def encode(selection: SparseDelta) -> bytes:
    """Encode a delta as a frame (README.md); the inverse of `decode`."""
    magnitude_plane, sign_plane = codes_to_planes(selection.codes)
    if selection.kept_per_chunk == CHUNK:
        gaps = _no_gaps(selection.codes.size)
    else:
        gaps = compress(gaps_to_bytes(selection.indices))
    magnitudes = compress(magnitude_plane)
    frame = Frame(
        kept_per_chunk=selection.kept_per_chunk,
        centroids=selection.centroids,
        counts=selection.counts,
        gap_bytes=len(gaps),
        magnitude_bytes=len(magnitudes),
        body=gaps + magnitudes + sign_plane,
    )
    return pack_frame(frame, selection.layout)


def decode(data: bytes, layout: Layout, *, kept_per_chunk: int | None = None) -> SparseDelta:
    """Decode a peer's frame, checking every rule in README.md.

    Memory is bounded by the kept values that `layout` and the declared density call for;
    `kept_per_chunk`, where given, is the only density accepted. Raises FrameError.
    """
    return expand(parse_frame(data, layout, kept_per_chunk=kept_per_chunk), layout)


def expand(frame: Frame, layout: Layout) -> SparseDelta:
    """Decompress and check the body of a parsed frame. Raises FrameError."""
    kept_per_tensor = layout.kept_per_tensor(frame.kept_per_chunk)
    kept = int(kept_per_tensor.sum())
    plane_bytes = (kept + 7) // 8
    magnitudes_start, signs_start = frame.gap_bytes, frame.gap_bytes + frame.magnitude_bytes
    body = memoryview(frame.body)
    # The small plane goes first, so that errors in it are found before the gaps are expanded.
    magnitude_plane = decompress(
        body[magnitudes_start:signs_start], at_least=plane_bytes, at_most=plane_bytes
    )
    sign_plane = body[signs_start:]
    codes = planes_to_codes(magnitude_plane, sign_plane, kept)
    delta = SparseDelta(
        layout=layout,
        kept_per_chunk=frame.kept_per_chunk,
        indices=_positions(body[:magnitudes_start], layout, kept),
        codes=codes,
        centroids=frame.centroids,
        counts=frame.counts,
    )
    _check_chunks(delta)
    if not np.array_equal(count_planes(magnitude_plane, sign_plane, kept_per_tensor), delta.counts):
        raise FrameError(
            "bad-counts",
            "the delta's header declares how often each quantization level occurs, but the "
            "delta's values do not match those counts",
        )
    return delta


def _positions(compressed: memoryview, layout: Layout, kept: int) -> Positions:
    is_dense = kept == layout.total
    if is_dense and compressed == _no_gaps(kept):
        return layout.positions
    # Another version of zstd may compress the gaps of a dense delta differently.
    gaps = decompress(compressed, at_least=kept, at_most=max_gap_bytes(layout, kept))
    if is_dense and gaps == bytes(kept):
        return layout.positions
    return bytes_to_gaps(gaps, kept, layout.total)


@lru_cache(maxsize=8)
def _no_gaps(total: int) -> bytes:
    """Return the compressed gaps of a dense delta, which are the same for every delta."""
    return compress(bytes(total))


@lru_cache(maxsize=8)
def _chunk_ends(layout: Layout, kept_per_chunk: int) -> tuple[Positions, Positions]:
    """Return the numbers of the first and of the last kept value of each chunk."""
    kept = layout.kept(kept_per_chunk)
    ends = np.cumsum(kept)
    return ends - kept, ends - 1


def _check_chunks(delta: SparseDelta) -> None:
    """Check that every chunk contains exactly the required number of values.

    The positions ascend, so it is enough that the first and the last of each chunk's share lie
    inside the chunk.
    """
    offsets = delta.layout.chunk_offsets
    first, last = _chunk_ends(delta.layout, delta.kept_per_chunk)
    inside = (delta.indices[first] >= offsets[:-1]) & (delta.indices[last] < offsets[1:])
    if not inside.all():
        raise FrameError(
            "bad-chunk",
            "a chunk of the delta does not contain the number of top-k values that the delta "
            "declares",
        )
