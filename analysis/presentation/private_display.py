"""Format a private summary, in which each value has its interval."""

from collections.abc import Iterator

from shoal.analysis.presentation.display import Section, number
from shoal.analysis.summaries.numeric_summary import Statistics
from shoal.analysis.summaries.summary import ColumnSummary, Summary

_LABELS = {"mean": "mean", "sd": "SD", "p25": "25%", "median": "median", "p75": "75%"}


def private_summary_sections(summary: Summary, by: str, records: int) -> list[Section]:
    """Return the first table of a study."""
    lines = [
        ["", "all", *(f"{by} = {group}" for group in summary.groups)],
        ["records", *(f"~{number(each)}" for each in (records, *summary.group_rows))],
    ]
    for column in summary.columns:
        title = column.name + f" ({column.unit})" * bool(column.unit)
        lines += [[title, *[""] * len(column.statistics)], *_rows(column)]
    note = "All values have noise. Brackets give 95% intervals for the values without it."
    return [Section("Summary statistics", lines, [note])]


def _rows(column: ColumnSummary) -> Iterator[list[str]]:
    groups = column.statistics
    for name, label in _LABELS.items() if column.is_numeric else ():
        yield [f"  {label}", *(_value(each, name) for each in groups)]
    for place, name in enumerate(column.categories):
        yield [f"  {name}", *(_share(each, place) for each in groups)]
    yield ["  missing", *(_value(each, "missing") for each in groups)]


def _value(statistics: Statistics, name: str) -> str:
    quantiles, (lower, upper) = statistics.quantiles or {}, statistics.intervals[name]
    value = quantiles[name] if name in quantiles else getattr(statistics, name)
    return f"{number(value)} [{number(lower)} to {number(upper)}]"


def _share(statistics: Statistics, place: int) -> str:
    share = (statistics.counts[place] or 0) / (statistics.count or 1)
    lower, upper = statistics.share_intervals[place]
    return f"{share:.1%} [{100 * lower:.1f} to {100 * upper:.1f}]"
