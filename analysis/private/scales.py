"""Find roughly where the values of each column lie, from noisy histograms.

A fit clips each person's contribution, and loses little by that only if the columns have about the
same spread. The scales affect its precision, but not what it estimates.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from shoal.analysis.linear_algebra import total
from shoal.analysis.private.design import Range
from shoal.analysis.private.gaussian import Budget, NoisySum
from shoal.analysis.private.scores import Source, columns
from shoal.analysis.query import Steps
from shoal.analysis.site_data import Rows
from shoal.tables.table import Floats, Integers

# A column without a declared range is first counted in the powers of 4 up to this one, and down to
# its inverse.
_POWER_MAX = 30
_POWERS = tuple(4.0**each for each in range(-_POWER_MAX, _POWER_MAX + 1))
_MAGNITUDES = (*(-each for each in reversed(_POWERS)), *_POWERS)
# By how many standard deviations a bin must exceed zero. One false bin among the magnitudes would
# spoil the range, whereas one within a range only widens the scale.
_CERTAIN, _LIKELY = 4.5, 2.5
_BINS, _ZOOMS = 16, 4
# The greatest shares of the budget for the magnitudes, and for all other histograms together.
_MAGNITUDES_SHARE, _BINS_SHARE = 0.15, 0.06


@dataclass(frozen=True)
class Scale:
    """A column's rough mean and standard deviation, and a range with most of its values."""

    mean: float
    deviation: float
    low: float
    high: float
    is_indicator: bool = False
    # Whether it is an indicator whose count is too small to estimate a coefficient.
    is_empty: bool = False


class Scales:
    """The search for the scales of a model's `columns`."""

    def __init__(self, budget: Budget, people: float, source: Source) -> None:
        self._budget, self._people, self._source = budget, people, source

    def find(
        self, ranges: Sequence[Range | None], indicators: Sequence[bool]
    ) -> Steps[list[Scale] | None]:
        """Return each column's scale, or None if the noise hides the magnitude of one."""
        known = {at: each for at, each in enumerate(ranges) if each}
        if unknown := [at for at in range(len(ranges)) if at not in known]:
            edges = dict.fromkeys(unknown, _MAGNITUDES)
            histograms = yield from self._histograms(edges, 10 * _CERTAIN, _MAGNITUDES_SHARE)
            for at, histogram in histograms.items():
                if not (found := _magnitudes(histogram)):
                    return None
                known[at] = found
        scales: dict[int, Scale] = {}
        share = _BINS_SHARE
        for zoom in range(_ZOOMS):
            share /= 2
            edges = {at: () if indicators[at] else _inner_edges(*it) for at, it in known.items()}
            # Whether a category is empty depends on the noise alone, however many people there are.
            is_counting = zoom and any(indicators[at] for at in known)
            clarity = self._people if is_counting else 100 * _LIKELY
            histograms = yield from self._histograms(edges, clarity, share)
            for at, histogram in histograms.items():
                low, high = known.pop(at)
                if indicators[at]:
                    scales[at] = self._of_indicator(histogram)
                    is_coarse = not zoom and histogram.values[0] < _CERTAIN * histogram.deviation
                else:
                    scales[at], is_coarse = self._of_number(histogram, low, high)
                if is_coarse:
                    known[at] = scales[at].low, scales[at].high
            if not known:
                break
        return [scales[at] for at in range(len(ranges))]

    def _histograms(
        self, edges: dict[int, tuple[float, ...]], clarity: float, share_max: float
    ) -> Steps[dict[int, NoisySum]]:
        """Count columns between their edges. The last cell of each histogram has the zeros.

        No more is spent than makes the people outnumber the noise by the factor `clarity`.
        """
        norm, sizes = math.sqrt(len(edges)), [len(each) + 2 for each in edges.values()]
        share = self._budget.share_for(self._people / clarity / norm, share_max)
        (cells,) = yield from self._budget.spend(
            in_cells,
            (sum(sizes), share),
            source=self._source,
            edges=[*edges.items()],
        )
        pieces = np.split(norm * cells.values, np.cumsum(sizes)[:-1])
        return {
            at: NoisySum(each, norm * cells.deviation)
            for at, each in zip(edges, pieces, strict=True)
        }

    def _of_indicator(self, histogram: NoisySum) -> Scale:
        ones, zeros = histogram.values
        least = min(0.5, histogram.deviation / self._people)
        mean = min(max(0.5 + (ones - zeros) / self._people / 2, least), 1 - least)
        is_empty = ones < _LIKELY * histogram.deviation
        return Scale(mean, math.sqrt(mean * (1 - mean)), 0.0, 1.0, True, bool(is_empty))

    def _of_number(self, histogram: NoisySum, low: float, high: float) -> tuple[Scale, bool]:
        """Return a scale, and whether the people are in too few bins to show their spread."""
        counts, zeros, noise = histogram.values[:-1], histogram.values[-1], histogram.deviation
        width, clear = (high - low) / _BINS, np.flatnonzero(counts > _LIKELY * noise)
        zeros *= zeros > _LIKELY * noise
        first, last = (clear[0] - 1, clear[-1] + 1) if len(clear) else (0, _BINS - 1)
        places = np.arange(max(first, 0), min(last + 1, _BINS))
        weights = np.append(np.maximum(counts[places], noise / _BINS), zeros)
        values = np.append(low + width * (places + 0.5), 0.0)
        mean = total(weights * values) / total(weights)
        variance = total(weights * (values - mean) * (values - mean)) / total(weights)
        lower, upper = (float(low + width * each) for each in (places[0], places[-1] + 1))
        scale = Scale(mean, math.sqrt(variance + width * width / 12), lower, upper)
        is_complete = self._people - total(weights) < _LIKELY * noise * math.sqrt(len(weights))
        return scale, len(places) <= 4 and is_complete


def _magnitudes(histogram: NoisySum) -> Range | None:
    # The first and the last bin are unbounded, and have no edge to offer.
    clear = np.flatnonzero(histogram.values[1:-2] > _CERTAIN * histogram.deviation)
    if not len(clear):
        return None
    low, high = _MAGNITUDES[clear[0]], _MAGNITUDES[clear[-1] + 1]
    return min(low / 2, 2 * low), max(high / 2, 2 * high)


def _inner_edges(low: float, high: float) -> tuple[float, ...]:
    return tuple(low + (high - low) * each / _BINS for each in range(1, _BINS))


def in_cells(
    rows: Rows,
    place: int,
    source: Source,
    edges: Sequence[tuple[int, Sequence[float]]],
) -> Iterator[tuple[Floats]]:
    """Contribute to one cell of each column's histogram."""
    starts = np.cumsum([0, *(len(own) + 2 for _, own in edges)])
    for block in columns(rows, place, source):
        cells = np.zeros((len(block), starts[-1]))
        for start, (at, own) in zip(starts, edges, strict=False):
            cells[np.arange(len(block)), start + _cells_of(block[:, at], own)] = 1
        yield (cells / math.sqrt(len(edges)),)


def _cells_of(values: Floats, edges: Sequence[float]) -> Integers:
    return np.where(values == 0, len(edges) + 1, np.searchsorted(edges, values))
