"""Summary statistics of each column, overall and by group: the first table of a study."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np

from shoal.analysis.categories import (
    Categories,
    Sketch,
    find_categories,
    level_order,
    name_categories,
    require_categories,
    sketch,
)
from shoal.analysis.cells import column_key, spelling
from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.fixed_point import MOMENTS_LENGTH, Moments, encode_moments
from shoal.analysis.formula import Variable
from shoal.analysis.json_form import JsonForm
from shoal.analysis.levels import Levels
from shoal.analysis.profile import Profile, compare_scales, count_rows, measure
from shoal.analysis.quantiles import Distribution, search
from shoal.analysis.query import LENGTH_MAX, Integers, Steps, ask, both, integers, known, together
from shoal.analysis.reading import find_column
from shoal.analysis.site_data import Group, Selection, SiteData
from shoal.analysis.study import Study
from shoal.analysis.suppression import Bin, hidden_cells, merged_bins

GROUPS_MAX = 20
QUANTILES = {
    "min": Fraction(0),
    "p5": Fraction(1, 20),
    "p25": Fraction(1, 4),
    "median": Fraction(1, 2),
    "p75": Fraction(3, 4),
    "p95": Fraction(19, 20),
    "max": Fraction(1),
}
_PARTS_MAX = 64
# A site's column names take up to this many integers of six bytes each.
_HEADER_LENGTH, _HEADER_BYTES = 800, 6


@dataclass(frozen=True)
class Statistics(JsonForm):
    """One column in one group. What is None or absent is hidden or does not apply."""

    count: int | None = None
    missing: int | None = None
    mean: float | None = None
    sd: float | None = None
    quantiles: dict[str, float] | None = None
    # The most by which any of the quantiles can differ from that of the pooled rows.
    quantile_error: float | None = None
    # The count of each category.
    counts: tuple[int | None, ...] = ()


@dataclass(frozen=True)
class ColumnSummary(JsonForm):
    """A column's statistics over all rows, followed by those of each group."""

    name: str
    statistics: tuple[Statistics, ...]
    categories: tuple[str, ...] = ()
    histogram: tuple[Bin, ...] = ()


@dataclass(frozen=True)
class Summary(JsonForm):
    """The columns, and the name and number of rows of each group."""

    columns: tuple[ColumnSummary, ...]
    groups: tuple[str, ...]
    group_rows: tuple[int | None, ...]


@dataclass(frozen=True)
class _Groups:
    """The categories of the column `by`, or a single group of all rows."""

    categories: Categories | None = None

    @property
    def size(self) -> int:
        return self.categories.levels.size if self.categories else 1

    @property
    def selection(self) -> Selection:
        return self.categories.selection if self.categories else {}

    @property
    def left_out(self) -> int:
        return self.categories.left_out if self.categories else 0

    def count(self, name: str | None = None, levels: Levels | None = None) -> Steps[Integers]:
        """Count the rows, a column's values or its levels, with a column for each group."""
        sums = yield from ask(
            cross_counts,
            (levels.size if levels else 1) * self.size,
            name=name,
            levels=levels and levels.to_json(),
            groups=self.categories and self.categories.levels.to_json(),
            selection=self.selection,
        )
        return sums.reshape(-1, self.size)

    def with_total(self, counts: Integers) -> Integers:
        """Put a column for all rows before those of the groups."""
        return np.column_stack([counts.sum(1), counts]) if self.categories else counts


def summarise(study: Study) -> Steps[tuple[Summary, int, int]]:
    """Return the summary, and the numbers of rows used and dropped."""
    (columns, (rows, incomplete)), groups = yield from both(
        both(_sketch_columns(study), count_rows()), _find_groups(study)
    )
    # A bin is divided into fewer parts if the queries would otherwise be too long.
    searches = max(1, len(columns)) * (groups.size + 1) * 2 * len(QUANTILES)
    parts = max(4, min(_PARTS_MAX, LENGTH_MAX // 2 // searches))
    found, (names, sizes) = yield from both(
        together(_describe(study, *each, groups, parts) for each in columns),
        both(
            name_categories(study, groups.categories) if groups.categories else known([]),
            groups.count(),
        ),
    )
    order = level_order(groups.categories, names) if groups.categories else []
    is_hidden = hidden_cells(sizes, study.limits.min_cell_count)[0]
    group_rows = [None if is_hidden[each] else int(sizes[0, each]) for each in order]
    totals = [rows - groups.left_out, *group_rows]
    summaries = []
    for column in filter(None, found):
        ordered = [column.statistics[0], *(column.statistics[1 + each] for each in order)]
        statistics = tuple(map(_with_missing, ordered, totals))
        summaries.append(replace(column, statistics=statistics))
    summary = Summary(tuple(summaries), tuple(names[each] for each in order), tuple(group_rows))
    return summary, rows - groups.left_out, incomplete + groups.left_out


def _with_missing(statistics: Statistics, rows: int | None) -> Statistics:
    if rows is None or statistics.count is None:
        return Statistics(counts=(None,) * len(statistics.counts))
    return replace(statistics, missing=rows - statistics.count)


def _find_groups(study: Study) -> Steps[_Groups]:
    if not (by := study.request.by):
        return _Groups()
    found = yield from require_categories(
        study, (yield from sketch(study, by, counts_numbers=True))
    )
    if found.levels.size > GROUPS_MAX:
        raise AnalysisError(f'the column "{by}" has more than {GROUPS_MAX} groups')
    return _Groups(found)


def _sketch_columns(study: Study) -> Steps[list[tuple[Sketch, bool]]]:
    """Return each column's sketch, and whether the request declares it to be categorical."""
    variables = study.request.described or [*map(Variable, (yield from _common_columns(study)))]
    declared = [bool(each.function) for each in variables]
    sketches = yield from together(
        sketch(study, each.column, counts_numbers=bool(each.function)) for each in variables
    )
    return [*zip(sketches, declared, strict=True)]


def _common_columns(study: Study) -> Steps[list[str]]:
    """Return the columns that all sites have. Others would show the sums of only some sites."""
    sums = yield from ask(column_names, _HEADER_LENGTH * len(study.sites))
    headers = [
        json.loads(b"".join(each.to_bytes(_HEADER_BYTES) for each in row).rstrip(b"\0"))
        for row in sums.reshape(len(study.sites), -1).tolist()
    ]
    common, seen = [], set[str]()
    for header in headers:
        for name in (each for each in header if column_key(each) not in seen):
            lacking = [len(find_column(name, each)) != 1 for each in headers]
            if any(lacking):
                study.warnings.append(
                    f'the column "{spelling(name)}" is left out, because it is absent at '
                    f"{study.names(lacking)}"
                )
            else:
                common.append(name)
        seen.update(map(column_key, header))
    if not common and not study.request.by:
        raise AnalysisError("the tables of the sites have no column in common")
    return common


def column_names(data: SiteData) -> Integers:
    """Answer with this site's column names, at its own place."""
    names = [name for name in data.table.columns if name != data.request.by]
    text = json.dumps(names, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")
    if len(text) > _HEADER_LENGTH * _HEADER_BYTES:
        raise SiteError("the names of the table's columns are too long; choose some of the columns")
    text = text.ljust(_HEADER_LENGTH * _HEADER_BYTES, b"\0")
    words = [
        int.from_bytes(text[i : i + _HEADER_BYTES]) for i in range(0, len(text), _HEADER_BYTES)
    ]
    return integers(np.outer(data.attributed(1), words))


def _describe(
    study: Study, first: Sketch, is_declared: bool, groups: _Groups, parts: int
) -> Steps[ColumnSummary | None]:
    profile, least = first.profile, study.limits.min_cell_count
    if not is_declared and (conflict := profile.conflict(study)):
        study.warnings.append(f"{conflict}; it is left out")
        return None
    if profile.present >= least + groups.left_out:
        if profile.is_numeric and not profile.is_binary and not is_declared:
            return (yield from _describe_numbers(study, profile, groups, parts))
        if found := (yield from find_categories(study, first)):
            return (yield from _describe_categories(study, found, groups))
    counts = groups.with_total((yield from groups.count(profile.name)))
    return ColumnSummary(profile.name, tuple(map(Statistics, _shown(counts, least)[0])))


def _describe_categories(study: Study, found: Categories, groups: _Groups) -> Steps[ColumnSummary]:
    name, least = found.profile.name, study.limits.min_cell_count
    found = replace(
        found, levels=replace(found.levels, has_other=found.levels.has_other or found.left_out > 0)
    )
    names, counts = yield from both(name_categories(study, found), groups.count(name, found.levels))
    order = level_order(found, names)
    counts = groups.with_total(counts[order])
    present = _shown(counts.sum(0, keepdims=True), least)[0]
    statistics = (
        Statistics(count, counts=cells)
        for count, cells in zip(present, zip(*_shown(counts, least), strict=True), strict=True)
    )
    return ColumnSummary(name, tuple(statistics), tuple(names[each] for each in order))


def _describe_numbers(
    study: Study, profile: Profile, groups: _Groups, parts: int
) -> Steps[ColumnSummary]:
    name, least = profile.name, study.limits.min_cell_count
    scale, counts = yield from both(measure(name, groups.selection), groups.count(name))
    present = _shown(groups.with_total(counts), least)[0]
    whole = Distribution.of(name, groups.selection, scale.moments, profile.decimals)
    # Nothing is asked about a hidden group, so its values are not in the sums either.
    shown = [level for level, count in enumerate(present[1:]) if count]
    within = []
    if by := groups.categories:
        within = [whole.within(by.profile.name, by.levels, level) for level in shown]
    grid = whole.grid(scale.moments)
    _, moments = yield from both(
        together(
            [
                compare_scales(study, name, scale, groups.selection),
                *(each.learn(grid) for each in (whole, *within)),
            ]
        ),
        together(ask(group_moments, MOMENTS_LENGTH, **each.source) for each in within),
    )
    bins = [Bin(float(a * whole.unit), float(b * whole.unit), n) for a, b, n in whole.bins()]
    bins[0], bins[-1] = replace(bins[0], lower=None), replace(bins[-1], upper=None)
    overall, *of_groups = yield from together(
        _statistics(study, distribution, own, parts)
        for distribution, own in zip(
            (whole, *within),
            (scale.moments, *(Moments.decode(each)[0] for each in moments)),
            strict=True,
        )
    )
    by_level = dict(zip(shown, of_groups, strict=True))
    rest = (by_level.get(level, Statistics(count)) for level, count in enumerate(present[1:]))
    return ColumnSummary(name, (overall, *rest), histogram=merged_bins(bins, least))


def _statistics(
    study: Study, distribution: Distribution, moments: Moments, parts: int
) -> Steps[Statistics]:
    limits, count = study.limits, moments.count
    # In a small group, an outer quantile would be one of the extreme values.
    wanted = {
        name: fraction
        for name, fraction in QUANTILES.items()
        if limits.release_extremes
        or min(fraction, 1 - fraction) * (count - 1) >= max(1, limits.min_cell_count - 1)
    }
    if wanted:
        yield from search(distribution, [*wanted.values()], parts)
    found = {name: distribution.quantile(fraction) for name, fraction in wanted.items()}
    return Statistics(
        count,
        mean=moments.mean,
        sd=moments.deviation(1) if count > 1 else None,
        quantiles={name: value for name, (value, _) in found.items()},
        quantile_error=max((error for _, error in found.values()), default=None),
    )


def _shown(counts: Integers, least: int) -> Sequence[list[int | None]]:
    cells = counts.astype(object)
    cells[hidden_cells(counts, least)] = None
    return [*cells.tolist()]


def cross_counts(
    data: SiteData, name: str | None, levels: object, groups: object, selection: Selection
) -> Integers:
    """Answer `_Groups.count`."""
    rows = group = np.zeros(len(data.rows(selection)), np.int64)
    height = width = 1
    if name and levels:
        parsed = Levels.from_json(levels)
        rows, height = parsed.of(data.column(name, selection)), parsed.size
    elif name:
        rows = np.where(data.column(name, selection).is_present, 0, -1)
    if groups:
        parsed = Levels.from_json(groups)
        group, width = parsed.of(data.column(data.request.by, selection)), parsed.size
    return integers(np.bincount((rows * width + group)[rows >= 0], minlength=height * width))


def group_moments(data: SiteData, name: str, selection: Selection, group: Group) -> Integers:
    """Answer with the moments of a column in one group."""
    return encode_moments([Moments.of(data.numbers(name, selection, group))])


QUESTIONS = (column_names, cross_counts, group_moments)
