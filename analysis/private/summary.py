"""Differentially private summary statistics, with 95% intervals for the values without noise."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np

from shoal.analysis.columns.cells import MISSING
from shoal.analysis.columns.quantiles import round_step
from shoal.analysis.private.plan import BINS_MAX, Domain, described, groups_of
from shoal.analysis.private.sums import (
    REACH,
    Interval,
    Noisy,
    around,
    around_count,
    everyone,
    noisy_table,
    within,
)
from shoal.analysis.query import Steps, both, together
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.analysis.summaries.numeric_summary import QUANTILES, HistogramBin, Statistics
from shoal.analysis.summaries.summary import ColumnSummary, Summary
from shoal.tables.table import Floats, Integers

# The resolution of a person's part in the moments.
_UNIT = 1 << 20
# The weights of the moments' cells in the mean of a value between 0 and 1, and of its square.
_FIRST, _SECOND = np.array([0, 0.5, 1, 0]), np.array([0.0, 0, 1, 0])


@dataclass(frozen=True)
class _Cells:
    """One table's cells in one group, adjusted to the group's size. The last is for missing."""

    values: Floats
    # The variances of a cell before the adjustment, and of the size.
    variance: float
    size_variance: float

    def total(self, weights: Floats) -> float:
        return math.fsum(weights * self.values)

    def variance_of(self, weights: Floats) -> float:
        mean = math.fsum(weights) / len(weights)
        spread = math.fsum((weights - mean) * (weights - mean))
        return self.variance * spread + self.size_variance * mean * mean

    def reach(self, weights: Floats) -> float:
        return REACH * math.sqrt(self.variance_of(weights))

    @property
    def present(self) -> Floats:
        return np.append(np.ones(len(self.values) - 1), 0)

    def average(self, weights: Floats) -> tuple[float, float]:
        """Return the mean of weights from -1 to 1 over those present, and its reach."""
        count, least = self.total(self.present), self.reach(self.present)
        mean = self.total(weights) / max(count, 1)
        reach = self.reach(weights - mean * self.present) / max(count - least, 1e-9)
        return mean, reach

    def counted(self) -> Statistics:
        parts = {"count": self.present, "missing": 1 - self.present}
        size = round(within(math.fsum(self.values)))
        count = round(within(self.total(self.present), 0, size))
        intervals = {
            name: around_count(self.total(each), self.variance_of(each))
            for name, each in parts.items()
        }
        return Statistics(count, size - count, intervals=intervals)


def summarise_privately(study: Study) -> Steps[tuple[int, Summary]]:
    """Return the number of people and their summary. All tables get the same part of epsilon."""
    domains, groups = described(study.request), groups_of(study.request)
    share = Fraction(1, 1 + sum(1 if each.labels else 2 for each in domains))
    first = yield from noisy_table(study, share, everyone, 1)
    # Finer bins make a quantile more exact, until the noise of their many counts outweighs that.
    size = max(0, math.fsum(first.cells[:, 0])) / (len(groups.labels) if groups else 1)
    bins = max(
        it for it in range(1, BINS_MAX + 1) if it <= 4 or it**3 * first.variance <= size * size
    )
    found = yield from together(_tables(study, share, each, bins) for each in domains)
    sizes, size_variance = _sizes([first, *(table for tables in found for table in tables)])
    names = [*groups.labels, MISSING] if groups else []
    if names and sizes[-1] <= 2 * REACH * math.sqrt(size_variance):
        names.pop()
    columns = []
    for domain, tables in zip(domains, found, strict=True):
        cells = [_adjusted(each, sizes, size_variance)[: 1 + len(names)] for each in tables]
        if domain.labels:
            statistics = tuple(map(_categories, cells[0]))
            columns.append(ColumnSummary(domain.value.name, statistics, domain.labels))
        else:
            columns.append(_numbers(domain, bins, *cells))
    rows = tuple(round(within(each)) for each in sizes[: len(names)])
    return round(within(math.fsum(sizes))), Summary(tuple(columns), tuple(names), rows)


def _tables(study: Study, share: Fraction, domain: Domain, bins: int) -> Steps[Sequence[Noisy]]:
    if domain.labels:
        width = len(domain.labels) + 1
        return [(yield from noisy_table(study, share, by_category, width, domain=domain))]
    _, edges = _grid(domain, bins)
    return (
        yield from both(
            noisy_table(study, share, by_moment, len(_FIRST), _UNIT, domain=domain),
            noisy_table(study, share, by_bin, len(edges), domain=domain, edges=edges[1:-1]),
        )
    )


def by_category(rows: Rows, domain: Domain) -> tuple[Integers, int]:
    """Tally each row in its category."""
    return domain.cells(rows), 1


def by_bin(rows: Rows, domain: Domain, edges: Sequence[float]) -> tuple[Integers, int]:
    """Tally each row between two edges."""
    values = rows.column(domain.value).values
    return np.where(np.isnan(values), len(edges) + 1, np.searchsorted(edges, values, "right")), 1


def by_moment(rows: Rows, domain: Domain) -> tuple[Integers, Integers]:
    """Divide each row into (1 - x)^2, 2x(1 - x) and x^2: three moments for the price of one."""
    scaled = (rows.column(domain.value).values - domain.low) / (domain.high - domain.low)
    x, present = np.clip(np.nan_to_num(scaled), 0, 1), _UNIT * ~np.isnan(scaled)
    low, high = ((present * each * each).astype(np.int64) for each in (1 - x, x))
    amounts = np.array([low, present - low - high, high, _UNIT - present])
    return np.asarray(np.indices(amounts.shape)[0]), amounts


def _grid(domain: Domain, bins: int) -> tuple[list[float], list[float]]:
    """Return round values, and the edges of the bins that have them in their middles."""
    low, high = Fraction(domain.low), Fraction(domain.high)
    step, half = round_step((high - low) / bins), Fraction(1, 2)
    places = range(math.floor(low / step + half), math.floor(high / step + half) + 1)
    edges = [low, *(step * (each + half) for each in places[:-1]), high]
    values = [within(float(step * it), domain.low, domain.high) for it in places]
    return values, [*map(float, edges)]


def _sizes(tables: Sequence[Noisy]) -> tuple[Floats, float]:
    """Return the best estimate of each group's size from all tables, and its variance."""
    weights = np.array([1 / (each.variance * each.cells.shape[1]) for each in tables])
    totals = np.array([[*map(math.fsum, each.cells)] for each in tables])
    variance = 1 / math.fsum(weights)
    return np.array([variance * math.fsum(weights * each) for each in totals.T]), variance


def _adjusted(table: Noisy, sizes: Floats, size_variance: float) -> list[_Cells]:
    """Return the cells of all groups together, and of each group."""
    groups, width = table.cells.shape
    cells = table.cells + ((sizes - [*map(math.fsum, table.cells)]) / width)[:, None]
    overall = np.array([*map(math.fsum, cells.T)])
    return [
        _Cells(overall, groups * table.variance, groups * size_variance),
        *(_Cells(each, table.variance, size_variance) for each in cells),
    ]


def _categories(cells: _Cells) -> Statistics:
    found = cells.counted()
    counts = tuple(round(within(each, 0, found.count or 0)) for each in cells.values[:-1])
    shares = (around(*cells.average(each), 0, 1) for each in np.eye(len(cells.values))[:-1])
    return replace(found, counts=counts, share_intervals=tuple(shares))


def _numbers(
    domain: Domain, bins: int, moments: Sequence[_Cells], histograms: Sequence[_Cells]
) -> ColumnSummary:
    values, edges = _grid(domain, bins)
    statistics = []
    for own, histogram in zip(moments, histograms, strict=True):
        found, (mean, sd, intervals), quantiles = own.counted(), _moments(domain, own), {}
        for name, level in ((name, it) for name, it in QUANTILES.items() if 0 < it < 1):
            lower, middle, upper = _quantile_bins(histogram, float(level))
            quantiles[name], intervals[name] = values[middle], (edges[lower], edges[upper + 1])
        intervals = found.intervals | intervals
        statistics.append(
            replace(found, mean=mean, sd=sd, quantiles=quantiles, intervals=intervals)
        )
    counts = (round(within(each)) for each in histograms[0].values[:-1])
    shown = tuple(map(HistogramBin, edges[:-1], edges[1:], counts, strict=True))
    return ColumnSummary(domain.value.name, tuple(statistics), (), shown, True, domain.unit)


def _moments(domain: Domain, cells: _Cells) -> tuple[float, float, dict[str, Interval]]:
    span, (mean, reach) = domain.high - domain.low, cells.average(_FIRST)
    # The squared distance from the noisy mean is too large by the square of that mean's error.
    centre = within(mean, 0, 1)
    square, square_reach = cells.average(
        _SECOND - 2 * centre * _FIRST + centre * centre * cells.present
    )
    squares = square, square - square_reach - reach * reach, square + square_reach
    sd, *ends = (span * math.sqrt(within(each, 0, 0.25)) for each in squares)
    intervals = {
        "mean": around(domain.low + span * mean, span * reach, domain.low, domain.high),
        "sd": tuple(ends),
    }
    return within(domain.low + span * mean, domain.low, domain.high), sd, intervals


def _quantile_bins(cells: _Cells, level: float) -> tuple[int, int, int]:
    """Return the first bin that may have a quantile, the likeliest, and the last."""
    places = np.arange(len(cells.values))
    weights = [(places <= at) - level * cells.present for at in places[:-2]]
    excess = np.array([*map(cells.total, weights)])
    reach = np.array([*map(cells.reach, weights)])
    lower = min(np.flatnonzero(excess >= -reach), default=len(weights))
    upper = max(np.flatnonzero(excess <= reach), default=-1) + 1
    return int(lower), int(np.count_nonzero(excess < 0)), int(upper)
