"""The baseline hazard of a private Cox model: a noisy life table, times a spline that is fitted.

The table follows whatever shape the hazard of all people has, also at tied times. The baseline
differs from that only smoothly, because those at high risk leave first.
"""

import math
import operator
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby, pairwise

import numpy as np

from shoal.analysis.linear_algebra import total
from shoal.analysis.private.budget import Budget
from shoal.analysis.private.scores import Baseline, Source
from shoal.analysis.query import Steps
from shoal.analysis.site_data import Rows
from shoal.tables.table import Floats, Mask

# Each interval ends at this fraction of the next one's end, so that they span 12 doublings.
_RATIO, _INTERVALS = math.sqrt(math.sqrt(0.5)), 48
_SHARE = 0.05
# By how many standard deviations an interval's events must exceed zero to have their own rate.
_CLEAR = 3.5
_KNOTS_MAX = 8


def find_baseline(
    budget: Budget, source: Source, people: float, events: float, end: float
) -> Steps[Baseline]:
    """Return intervals up to `end`, given about how many people and events there are."""
    ends = accumulate([_RATIO] * (_INTERVALS - 1), operator.mul, initial=end)
    edges = np.array([*ends, 0.0])[::-1]
    share = budget.share_for(events / 300, _SHARE)
    (found,) = yield from budget.spend(by_exit, (2 * _INTERVALS, share), source=source, edges=edges)
    (observed, censored), noise = found.values.reshape(2, _INTERVALS), found.deviation
    exits = observed + censored
    # Counting from the start is more exact at first, and counting back from the end later on.
    from_start, from_end = people - exits.cumsum(), total(exits) - exits.cumsum()
    left = from_start + (from_end - from_start) * np.arange(_INTERVALS) / _INTERVALS
    at_risk = np.maximum(np.minimum.accumulate(left + exits / 2), noise)
    widths, hazards = np.diff(edges), np.zeros(_INTERVALS)
    for run in _runs(observed > _CLEAR * noise):
        least = noise * math.sqrt(len(run)) / 2
        rate = max(total(observed[run]), least) / total(at_risk[run] * widths[run])
        hazards[run] = rate * widths[run]
    return Baseline(edges, _hats(_knots(hazards * at_risk, events)), hazards)


def by_exit(rows: Rows, place: int, source: Source, edges: Floats) -> Iterator[tuple[Floats]]:
    """Contribute to the events of an interval, or to those who are censored in it."""
    for block in source.blocks(rows, place):
        is_last = np.searchsorted(edges[1:], block[:, -1])[:, None] == np.arange(len(edges) - 1)
        event = block[:, -2:-1]
        yield (np.hstack([is_last * event, is_last * (1 - event)]),)


def _runs(is_clear: Mask) -> Iterator[list[int]]:
    """Yield the intervals that share a rate: each clear one alone, and the others between them."""
    for is_alone, group in groupby(range(len(is_clear)), is_clear.__getitem__):
        run = [*group]
        yield from [[each] for each in run] if is_alone else [run]


def _knots(expected: Floats, events: float) -> list[int]:
    """Return intervals at quantiles of the events."""
    # A spline's bias falls with the square of its knots, and a standard error with the square root
    # of the events.
    count = min(int(0.5 * math.sqrt(math.sqrt(events))), _KNOTS_MAX)
    if count < 2:
        return [0]
    levels = (0.02 + 0.97 * np.arange(count) / (count - 1)) * total(expected)
    return sorted({*np.searchsorted(expected.cumsum(), levels).tolist()})


def _hats(knots: Sequence[int]) -> Floats:
    """Return the basis of a linear spline over the intervals. It is flat beyond its knots."""
    basis = np.zeros((_INTERVALS, len(knots)))
    basis[: knots[0], 0] = basis[knots[-1] :, -1] = 1
    for at, (left, right) in enumerate(pairwise(knots)):
        parts = np.arange(right - left + 1) / (right - left)
        basis[left : right + 1, at : at + 2] = np.column_stack([1 - parts, parts])
    return basis
