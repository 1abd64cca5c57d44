"""Format a private summary, in which each value has its interval."""

from collections.abc import Iterator

from shoal.analysis.columns.cells import OTHER
from shoal.analysis.presentation.display import HIDDEN, Section, number
from shoal.analysis.summaries.numeric_summary import QUANTILES, Statistics
from shoal.analysis.summaries.summary import ColumnSummary, Summary

_LABELS = {"mean": "mean", "sd": "SD", "p25": "25%", "median": "median", "p75": "75%"}


def private_summary_sections(summary: Summary, by: str, records: int) -> list[Section]:
    """Return the first table of a study."""
    if not summary.columns:
        return []
    lines = [
        ["", "all", *(f"{by} = {group}" for group in summary.groups)],
        ["records", *(f"~{number(each)}" for each in (records, *summary.group_rows))],
    ]
    for column in summary.columns:
        title = column.name + (f" ({column.unit})" if column.unit else "")
        lines += [[title, *[""] * len(column.statistics)], *_rows(column)]
    notes = ["All values have noise. Brackets give 95% intervals for the values without it."]
    notes.append("A value that does not fit its column's type or entry counts as missing.")
    if any(cell.startswith(HIDDEN) for line in lines for cell in line[1:]):
        notes.append(f"{HIDDEN} The noise drowns this value, so only its interval is known.")
    ranges = [
        f"{each.name} {number(each.histogram[0].lower)} to {number(each.histogram[-1].upper)}"
        for each in summary.columns
        if each.histogram
    ]
    if ranges:
        notes.append(
            f"Any further value counts as the nearer end of its range: {'; '.join(ranges)}."
        )
    return [Section("Summary statistics", lines, notes)]


def _rows(column: ColumnSummary) -> Iterator[list[str]]:
    groups = column.statistics
    for name, label in _LABELS.items() if column.is_numeric else ():
        yield [f"  {label}", *(_value(each, name) for each in groups)]
    for place, name in enumerate(column.categories):
        if name != OTHER or any(each.counts[place] for each in groups):
            yield [f"  {name}", *(_share(each, place) for each in groups)]
    yield ["  missing", *(_value(each, "missing") for each in groups)]


def _value(statistics: Statistics, name: str) -> str:
    quantiles, (lower, upper) = statistics.quantiles or {}, statistics.intervals[name]
    value = quantiles.get(name) if name in QUANTILES else getattr(statistics, name)
    return f"{number(value)} [{number(lower)} to {number(upper)}]"


def _share(statistics: Statistics, place: int) -> str:
    count, (lower, upper) = statistics.counts[place], statistics.share_intervals[place]
    share = HIDDEN if count is None else f"{count / (statistics.count or 1):.1%}"
    return f"{share} [{100 * lower:.1f} to {100 * upper:.1f}]"
