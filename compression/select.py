"""Chunked top-k sparsification, with values quantized to a sign and a magnitude.

Every chunk of 4096 keeps its k largest magnitudes, so no tensor starves and the density is exact.
Without their sign bit, float32 bit patterns compare as integers in the order of their magnitudes,
with NaN and infinities above all numbers, so neither can slip past. The last 12 bits of such an
integer are replaced by the position in the chunk: the k largest keys then contain their own
positions, and no two are equal, so that the choice is the same on every device. Magnitudes that
differ by less than one in 2048 may count as equal, and among equals the lower positions win.

Where few values are kept, all are nearly as large as the threshold, and one magnitude per tensor is
enough: a second bit would add a tenth to the frame for a hundredth of the energy. Where more than
ONE_MAGNITUDE_MAX are kept there are two, split where the squared error is least.

Source: chunked top-k with error feedback as in SparseLoCo (Sarfi et al., 2025); signs with one mean
magnitude as in EF-signSGD (Karimireddy et al., 2019, arXiv:1901.09847).
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.compression.codec import SparseDelta
from shoal.compression.counts import count_codes
from shoal.compression.layout import (
    CHUNK,
    Layout,
    Positions,
    Run,
    kept_of_chunk,
    pieces,
    position_type,
    spans,
)
from shoal.compression.vectors import Vector

POSITION_BITS = CHUNK - 1
MAGNITUDE_BITS = 0x7FFF_FFFF ^ POSITION_BITS
# Sized so that the keys of a block of rows fit the L2 cache; an accelerator wants more.
CPU_BLOCK = 64 * CHUNK
DEVICE_BLOCK = 1 << 24
# Up to this many values kept per chunk of 4096, each value is encoded by its sign alone.
ONE_MAGNITUDE_MAX = 256
# The threshold of a tensor is chosen on this share of its values, within these bounds.
SAMPLE_SHARE, SAMPLE_MIN, SAMPLE_MAX = 1 / 16, 1024, 4096


class NonFiniteError(ArithmeticError):
    """The error vector holds NaN or infinity: the caller skips the round and clears it."""


def select(error: Vector, layout: Layout, kept_per_chunk: int) -> SparseDelta:
    """The delta to send for `error`, float32 [P] on any device, which is left unchanged.

    Exactly `layout.kept(kept_per_chunk)` values of each chunk are chosen, largest magnitudes
    first. Raises NonFiniteError on NaN or infinity.
    """
    assert str(error.dtype).endswith("float32"), "the error vector is float32"
    assert error.shape == (layout.total,), "the error vector is one flat vector of P values"
    flat: Any = error
    if not isinstance(flat, np.ndarray):
        flat = flat.detach().contiguous()
        flat = flat.cpu().numpy() if flat.device.type == "cpu" or kept_per_chunk == CHUNK else flat
    kept_per_tensor = layout.kept_per_tensor(kept_per_chunk)
    if kept_per_chunk == CHUNK:
        indices, values = layout.positions, flat
    else:
        indices, values = _top_k(flat, layout, kept_per_chunk)
    split = kept_per_chunk > ONE_MAGNITUDE_MAX
    codes, centroids, counts = _quantise(values, kept_per_tensor, split=split)
    return SparseDelta(layout, kept_per_chunk, indices, codes, centroids, counts)


def _top_k(
    flat: Vector, layout: Layout, kept_per_chunk: int
) -> tuple[Positions, NDArray[np.float32]]:
    """Return the ascending positions and the values of each chunk's largest magnitudes."""
    kept = int(layout.kept(kept_per_chunk).sum())
    indices = np.empty(kept, dtype=position_type(layout.total))
    values = np.empty(kept, dtype=np.float32)
    filled = 0
    pick = _OnCpu(flat) if isinstance(flat, np.ndarray) else _OnDevice(flat)
    for run in layout.runs:
        row_kept = kept_of_chunk(run.size, kept_per_chunk)
        rows_per_block = max(1, pick.block // run.size)
        for row in range(0, run.rows, rows_per_block):
            rows = min(rows_per_block, run.rows - row)
            block = Run(run.start + row * run.size, rows, run.size)
            end = filled + rows * row_kept
            pick(block, indices[filled:end].reshape(rows, row_kept), values[filled:end])
            filled = end
    assert filled == kept, "the number of kept values must match the layout"
    return indices, values


class _OnCpu:
    """The kept positions and values of a block of rows, by numpy's vectorised partition."""

    block = CPU_BLOCK

    def __init__(self, flat: NDArray[np.float32]) -> None:
        self._flat = flat
        self._keys = np.empty(max(CHUNK, min(self.block, self._flat.size)), dtype=np.int32)
        # Inverted, so that among equals the lower position has the larger key.
        self._places = ~np.arange(CHUNK, dtype=np.int32) & POSITION_BITS

    def __call__(self, rows: Run, indices: Positions, values: NDArray[np.float32]) -> None:
        """Write into `indices` [rows, kept], ascending, and `values` [rows * kept]."""
        end = rows.start + rows.rows * rows.size
        bits = self._flat[rows.start : end].view(np.int32).reshape(rows.rows, rows.size)
        keys = self._keys[: bits.size].reshape(bits.shape)
        np.bitwise_and(bits, MAGNITUDE_BITS, out=keys)
        keys |= self._places[: rows.size]
        first = rows.size - indices.shape[1]
        keys.partition(first, axis=1)
        chosen = ~keys[:, first:]
        chosen &= POSITION_BITS
        chosen.sort(axis=1)
        starts = np.arange(rows.start, end, rows.size, dtype=indices.dtype)
        np.add(chosen, starts[:, None], out=indices)
        # All positions are in range. With bounds checking, numpy would write to a buffer first.
        self._flat.take(indices.reshape(-1), out=values, mode="clip")


class _OnDevice:
    """The same choice with torch's kernels, for a vector that lives on an accelerator."""

    block = DEVICE_BLOCK

    def __init__(self, flat: Any) -> None:
        self._flat = flat

    def __call__(self, rows: Run, indices: Positions, values: NDArray[np.float32]) -> None:
        import torch

        end = rows.start + rows.rows * rows.size
        bits = self._flat[rows.start : end].view(torch.int32).view(rows.rows, rows.size)
        places = ~torch.arange(rows.size, dtype=torch.int32, device=bits.device) & POSITION_BITS
        keys = (bits & MAGNITUDE_BITS) | places
        largest = torch.topk(keys, indices.shape[1], dim=1, sorted=False).values
        chosen = (~largest & POSITION_BITS).sort(dim=1).values
        kind = torch.int32 if indices.dtype == np.int32 else torch.int64
        starts = torch.arange(rows.start, end, rows.size, dtype=kind, device=bits.device)
        chosen = (chosen + starts[:, None]).view(-1)
        indices.reshape(-1)[:] = chosen.cpu().numpy()
        values[:] = self._flat.index_select(0, chosen).cpu().numpy()


def _quantise(
    values: NDArray[np.float32], kept_per_tensor: NDArray[np.int64], *, split: bool
) -> tuple[NDArray[np.uint8], NDArray[np.float32], NDArray[np.int64]]:
    """Codes uint8 [K], centroids float32 [T, 4] and counts int64 [T, 4] of the kept values.

    values: float32 [K] in tensor order. With `split` a threshold divides the values of each
    tensor; hi is the mean magnitude of those at or above it, lo of those below. Without, all are
    lo, and hi is the same. Sums are fp64 in a fixed order. Raises NonFiniteError.
    """
    codes = np.empty(values.size, dtype=np.uint8)
    side_sums = np.array(
        [_code(values[a:b], codes[a:b], split=split) for a, b in spans(kept_per_tensor)]
    )
    counts = count_codes(codes, kept_per_tensor)
    # Columns 1 and 2 are lo, 0 and 3 are hi. An empty side takes the other's value: no code
    # refers to it, and the order lo <= hi holds.
    sides = np.stack((counts[:, 1] + counts[:, 2], counts[:, 0] + counts[:, 3]), axis=1)
    pair = (side_sums / np.maximum(sides, 1)).astype(np.float32)
    pair = np.where(sides > 0, pair, pair[:, ::-1])
    centroids = np.concatenate((-pair[:, ::-1], pair), axis=1)
    return codes, centroids, counts


def _code(values: NDArray[np.float32], codes: NDArray[np.uint8], *, split: bool) -> list[float]:
    """Write the codes of a tensor's kept values; returns the sums of lo and hi magnitudes.

    Works in pieces, because allocating full-length arrays takes longer than the arithmetic.
    """
    parts = pieces(0, values.size)
    total = sum(float(np.abs(values[part]).sum(dtype=np.float64)) for part in parts)
    # NaN and infinity have the largest magnitudes, so if there are any, they were selected.
    if not math.isfinite(total):
        raise NonFiniteError("the error-feedback residual contains NaN or infinity")
    if not split:
        # 1 is -lo, 2 is +lo.
        np.subtract(2, np.signbit(values).view(np.uint8), out=codes)
        return [total, 0.0]
    # The mean is a lower bound, because the sample may miss all large values of a sparse update.
    threshold, small_sum = np.float32(max(total / values.size, _best_threshold(values))), 0.0
    for part in parts:
        positive, magnitudes = ~np.signbit(values[part]), np.abs(values[part])
        large = magnitudes >= threshold
        codes[part] = (large == positive).view(np.uint8) | 2 * positive.view(np.uint8)
        small_sum += float((magnitudes * ~large).sum(dtype=np.float64))
    # The large values are above the mean, so this difference loses little precision.
    return [small_sum, total - small_sum]


def _best_threshold(values: NDArray[np.float32]) -> float:
    """The threshold between two magnitudes that minimises the squared error on a sample.

    It lies far above the mean if a few rows of a tensor change much more than the others, as the
    rows of a member's own labels do in an output layer.
    """
    if values.size == 1:
        return 0.0
    sums = np.sort(np.abs(values.take(_sample(values.size)))).astype(np.float64).cumsum()
    below, above, counts = sums[:-1], sums[-1] - sums[:-1], np.arange(1.0, sums.size)
    low, high = below / counts, above / counts[::-1]
    best = (below * low + above * high).argmax()
    return float(low[best] + high[best]) / 2


@lru_cache(maxsize=64)
def _sample(size: int) -> NDArray[np.intp]:
    """Return the positions at which a tensor of this size is sampled."""
    count = min(max(int(SAMPLE_SHARE * size), SAMPLE_MIN), SAMPLE_MAX)
    if size <= count:
        return np.arange(size)
    # Multiples of the golden ratio cover rows and columns evenly, whereas a fixed stride may hit
    # only a few columns.
    return (np.sort(np.arange(count) * (math.sqrt(5) - 1) / 2 % 1) * size).astype(np.intp)
