"""Histograms, quantiles and knots of a numeric column, from counts below common thresholds.

Thresholds are integers in a decimal unit, so that a search ends at the exact value for columns
with few decimals, and so that all sites compute the same thresholds.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from itertools import pairwise
from typing import Any, Self

import numpy as np

from shoal.analysis.fixed_point import Moments
from shoal.analysis.levels import Levels
from shoal.analysis.query import Integers, Steps, ask, integers
from shoal.analysis.site_data import Group, Selection, SiteData

# The unit of a column with many decimals is this many powers of ten below its deviation.
_DIGITS = 9
_SEARCH_STEPS_MAX = 7
_KNOT_STEPS, _KNOT_PARTS = 3, 16


@dataclass
class Distribution:
    """What is known about the values of one column, in all rows or in one group."""

    # The arguments of `counts_below` that select the values.
    source: dict[str, Any]
    unit: Fraction
    # The number of values below each threshold that has been asked.
    below: dict[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, name: str, selection: Selection, moments: Moments, decimals: int | None) -> Self:
        """Return an empty distribution with a suitable unit."""
        spread = max(moments.deviation(), abs(moments.mean) * 1e-5) or 1.0
        finest = Decimal(spread).adjusted() - _DIGITS
        exponent = finest if decimals is None else max(finest, -decimals)
        return cls({"name": name, "selection": selection}, Fraction(10) ** exponent)

    def within(self, by: str, levels: Levels, level: int) -> Self:
        """Return an empty distribution of the values in one group."""
        return type(self)(self.source | {"group": [by, levels.to_json(), level]}, self.unit)

    @property
    def count(self) -> int:
        """The number of values, once the thresholds of `grid` have been asked."""
        return self.below[max(self.below)]

    def grid(self, moments: Moments) -> list[int]:
        """Return round thresholds around the mean, between two that enclose all values."""
        mean = moments.total / moments.count / self.unit
        deviation = Fraction(moments.deviation()) / self.unit
        least = max(1, math.ceil(deviation / 4))
        decade = 10 ** (len(str(least)) - 1)
        width = next(each * decade for each in (1, 2, 5, 10) if each * decade >= least)
        first, last = (math.floor((mean + side * 4 * deviation) / width) for side in (-1, 1))
        reach = math.ceil(deviation * (math.isqrt(moments.count) + 1)) + 2 * width
        inner = range(first * width, (last + 2) * width, width)
        return [inner[0] - reach, *inner, inner[-1] + reach]

    def learn(self, thresholds: list[int]) -> Steps[None]:
        """Ask how many values are below these thresholds."""
        if new := sorted({*thresholds} - {*self.below}):
            cuts = [float((each - Fraction(1, 2)) * self.unit) for each in new]
            sums = yield from ask(counts_below, len(new), cuts=cuts, **self.source)
            self.below = dict(sorted([*self.below.items(), *zip(new, sums.tolist(), strict=True)]))

    def bins(self) -> list[tuple[int, int, int]]:
        """Return the lower and upper threshold and the count of each bin."""
        return [(a, b, self.below[b] - self.below[a]) for a, b in pairwise(self.below)]

    def bracket(self, rank: int) -> tuple[int, int]:
        """Return the bin of the value with this zero-based rank."""
        thresholds, place = [*self.below], bisect_right([*self.below.values()], rank)
        return thresholds[place - 1], thresholds[place]

    def quantile(self, fraction: Fraction) -> tuple[float, float]:
        """Return a quantile as R and NumPy interpolate it by default, and its largest error."""
        place = fraction * (self.count - 1)
        (a, b), (c, d) = self.bracket(math.floor(place)), self.bracket(math.ceil(place))
        value = ((1 - place % 1) * (a + b - 1) + place % 1 * (c + d - 1)) / 2
        return float(value * self.unit), float((max(b - a, d - c) - 1) * self.unit / 2)


def counts_below(
    data: SiteData, name: str, selection: Selection, cuts: list[float], group: Group | None = None
) -> Integers:
    """Answer `Distribution.learn`."""
    places = np.searchsorted(cuts, data.numbers(name, selection, group), side="right")
    return integers(np.bincount(places, minlength=len(cuts) + 1).cumsum()[:-1])


def search(distribution: Distribution, fractions: list[Fraction], parts: int) -> Steps[None]:
    """Narrow the bins of these quantiles by dividing them into parts.

    One step usually reaches a fiftieth of the interquartile range; outliers can demand more.
    Extremes are searched down to the unit.
    """
    last = distribution.count - 1
    ranks = {rounded(each * last) for each in fractions for rounded in (math.floor, math.ceil)}
    tolerance = 1
    for _ in range(_SEARCH_STEPS_MAX):
        thresholds = []
        for rank in ranks:
            lower, upper = distribution.bracket(rank)
            if upper - lower > (tolerance if 0 < rank < last else 1):
                thresholds += _divided(lower, upper, parts)
        yield from distribution.learn(thresholds)
        first, third = distribution.bracket(last // 4), distribution.bracket(3 * last // 4)
        # If the quartiles are one and the same value, the tails set the scale.
        if first == third and first[1] - first[0] == 1:
            first, third = distribution.bracket(min(ranks)), distribution.bracket(max(ranks))
        tolerance = max(1, (third[0] - first[1]) // 25)


def find_knots(
    distribution: Distribution, moments: Moments, pieces: int, least: int
) -> Steps[tuple[float, ...]]:
    """Return knots with about equally many rows between them, and `least` rows beyond each end."""
    yield from distribution.learn(distribution.grid(moments))
    for _ in range(_KNOT_STEPS):
        bins = distribution.bins()
        crowded = max(2 * least, _rows_per_piece(bins, pieces) / 2)
        yield from distribution.learn(
            [
                each
                for a, b, count in bins
                if count >= crowded
                for each in _divided(a, b, _KNOT_PARTS)
            ]
        )
    bins = distribution.bins()
    first, last = (distribution.bracket(rank)[0] for rank in (least - 1, moments.count - least))
    inner = [(lower, count) for lower, _, count in bins if first <= lower < last and count]
    share = max(least, math.ceil(_rows_per_piece(bins, pieces) / 2))
    while len(knots := _spaced(inner, share, least)) >= pieces:
        share += 1 + share // 20
    return tuple(float(each * distribution.unit) for each in sorted({first, *knots, last}))


def _spaced(bins: list[tuple[int, int]], share: int, least: int) -> list[int]:
    """Put a knot after every `share` rows, and at each value that alone has as many."""
    knots, passed = [], 0
    for lower, count in bins:
        if passed >= least and max(passed, count) >= share:
            knots.append(lower)
            passed = 0
        passed += count
    return knots


def _divided(lower: int, upper: int, parts: int) -> list[int]:
    # Many rows often share the round number at which a bin begins, above all zero.
    return [lower + 1, *(lower + (upper - lower) * part // parts for part in range(1, parts))]


def _rows_per_piece(bins: list[tuple[int, int, int]], pieces: int) -> float:
    """Share the rows among the pieces. A frequent value takes one piece, however many it has."""
    counts = sorted(count for *_, count in bins)
    rest = sum(counts)
    while pieces > 1 and counts and counts[-1] * pieces > rest:
        rest, pieces = rest - counts.pop(), pieces - 1
    return rest / pieces


QUESTIONS = (counts_below,)
