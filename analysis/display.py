"""Format the tables of a result for a reader, in a terminal or in a report."""

import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.analysis import tables
from shoal.analysis.estimates import INTERCEPT
from shoal.analysis.numeric_summary import Statistics
from shoal.analysis.regression import Fit
from shoal.analysis.request import COX
from shoal.analysis.summary import ColumnSummary, Summary
from shoal.analysis.survival import Survival
from shoal.analysis.validation import Validation

HIDDEN = "*"
_LABELS = {
    "aic": "AIC",
    "auroc": "AUROC",
    "brier": "Brier score",
    "log_likelihood": "log-likelihood",
    "mae": "MAE",
    "null_log_likelihood": "null log-likelihood",
    "r_squared": "R-squared",
    "residual_degrees": "residual degrees of freedom",
    "residual_sd": "residual SD",
    "rmse": "RMSE",
}


@dataclass(frozen=True)
class Section:
    """A table of texts, whose first row is its header, and sentences below it."""

    title: str
    rows: Sequence[Sequence[str]]
    notes: Sequence[str] = ()

    def lines(self) -> list[str]:
        """Return it with the first column aligned to the left, and the others to the right."""
        widths = [max(map(_width, column)) for column in zip(*self.rows, strict=True)]
        lines = []
        for row in self.rows:
            gaps = [" " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True)]
            rest = (gap + cell for gap, cell in zip(gaps[1:], row[1:], strict=True))
            lines.append("  ".join([row[0] + gaps[0], *rest]).rstrip())
        return [*lines, *self.notes]


def number(value: float | None, digits: int = 4) -> str:
    """Format a number with at least this many significant digits."""
    if value is None:
        return HIDDEN
    if 10 ** (digits - 1) <= abs(value) < 1e15:
        return f"{value:,.0f}"
    # A rounded number keeps its zeros, so that 1.0002 does not look like exactly 1.
    short = f"{value:.{digits}g}"
    return short if float(short) == value else f"{value:#.{digits}g}".removesuffix(".")


def describe_metrics(metrics: Mapping[str, float]) -> str:
    """List named numbers."""
    return ", ".join(
        f"{_LABELS.get(name, name.replace('_', ' '))} {number(value)}"
        for name, value in metrics.items()
    )


def summary_sections(summary: Summary, by: str, rows: int, least: int) -> list[Section]:
    """Return the first table of a study."""
    header = ["", "all", *(f"{by} = {group}" for group in summary.groups)]
    lines = [header, ["rows", *map(number, (rows, *summary.group_rows))]]
    for column in summary.columns:
        lines += _column_rows(column)
    notes = _hidden_note(lines, least)
    if any(each.quantile_error for column in summary.columns for each in column.statistics):
        notes.append("A quantile marked ~ is the middle of a narrow bin.")
    return [Section("Summary statistics", lines, notes)]


def _column_rows(column: ColumnSummary) -> list[list[str]]:
    groups = column.statistics
    rows = [[column.name, *[""] * len(groups)]]
    if column.is_numeric:
        rows.append(["  mean (SD)", *(_pair(each.mean, number(each.sd)) for each in groups)])
        spans = {
            "median [quartiles]": ("median", "p25", "p75"),
            "5% to 95%": ("p5", "p95"),
            "range": ("min", "max"),
        }
        for label, names in spans.items():
            if names[0] in (groups[0].quantiles or ()):
                rows.append([f"  {label}", *(_quantiles(each, names) for each in groups)])
    elif not column.categories:
        rows.append(["  values (not shown)", *(number(each.count) for each in groups)])
    for index, name in enumerate(column.categories):
        shares = (100 * (each.counts[index] or 0) / (each.count or 1) for each in groups)
        cells = (
            _pair(g.counts[index], f"{share:.1f}%") for g, share in zip(groups, shares, strict=True)
        )
        rows.append([f"  {name}", *cells])
    if groups[0].missing:
        rows.append(["  missing", *(number(each.missing) for each in groups)])
    return rows


def _pair(value: float | None, detail: str) -> str:
    return HIDDEN if value is None else f"{number(value)} ({detail})"


def _quantiles(statistics: Statistics, names: Sequence[str]) -> str:
    found = statistics.quantiles or {}
    if names[0] not in found:
        return HIDDEN
    first, *rest = (number(found.get(name)) for name in names)
    text = f"{first} to {rest[0]}" if len(rest) == 1 else f"{first} [{', '.join(rest)}]"
    return "~" * bool(statistics.quantile_error) + text


def fit_sections(fit: Fit) -> list[Section]:
    """Return the coefficients, and the validation if there is one."""
    design, ratio = fit.model.design, tables.RATIOS.get(fit.model.family)
    header = [ratio.replace("_", " ")] if ratio else []
    rows = [["term", "estimate", "std. error", *header, "95% interval", "p-value"]]
    for each in tables.of_fit(fit)["coefficients"]:
        shown = [number(each[ratio])] if ratio else []
        bounds = (each[f"{ratio}_{side}" if ratio else side] for side in ("lower", "upper"))
        shown.append(" to ".join(map(number, bounds)))
        if ratio and each["term"] == INTERCEPT:
            shown = ["", ""]
        estimate = map(number, (each["estimate"], each["std_error"]))
        rows.append([each["term"], *estimate, *shown, _p_value(each["p_value"])])
    notes = []
    if (outcome := design.outcome).levels and not outcome.is_binary:
        notes.append(f"The event is {outcome.name} = {outcome.names[1]}.")
    references = {
        f"{factor.name} = {factor.names[0]}": None
        for term in design.terms
        for factor in term
        if factor.levels and not factor.is_binary and not factor.is_full
    } | {f"site = {name}": None for name in design.sites[:1]}
    if references:
        notes.append(f"Reference categories: {', '.join(references)}.")
    if fit.effects:
        notes.append(f"Smooth effects: {', '.join(each.term for each in fit.effects)}.")
    notes.append(f"Fit: {describe_metrics(fit.statistics)}.")
    sections = [Section("Coefficients", rows if len(rows) > 1 else [], notes)]
    if fit.validation:
        pairs = " (pairs within each site)" if fit.model.family == COX else ""
        sections.append(validation_section(fit.validation, f"held-out rows{pairs}"))
    return sections


def validation_section(validation: Validation, rows: str) -> Section:
    """Return the calibration and the metrics; `rows` says which rows were scored."""
    groups = [
        [f"{index}", number(each.rows), number(each.predicted), number(each.observed)]
        for index, each in enumerate(validation.calibration, start=1)
    ]
    header = [["calibration group", "rows", "predicted", "observed"]] if groups else []
    note = f"On {validation.rows:,} {rows}: {describe_metrics(validation.metrics)}."
    return Section("Validation", header + groups, [note])


def survival_sections(survival: Survival, by: str, least: int) -> list[Section]:
    """Return each group's median survival, and the log-rank test."""
    found = tables.of_survival(survival)
    rows = [[by, "rows", "events", "median survival", "95% interval"]]
    for each in found["groups"]:
        median, lower, upper = (
            "not reached" if each[name] is None else number(each[name])
            for name in ("median", "median_lower", "median_upper")
        )
        interval = "" if each["median_lower"] is None else f"{lower} to {upper}"
        rows.append([each["group"], number(each["rows"]), number(each["events"]), median, interval])
    notes = [
        f"Log-rank test: chi-squared {number(test['chi_squared'])}, degrees of freedom "
        f"{test['degrees']}, p-value {_p_value(test['p_value'])}."
        for test in found["log_rank"]
    ]
    return [Section("Survival", rows, notes + _hidden_note(rows, least))]


def _hidden_note(rows: Sequence[Sequence[str]], least: int) -> list[str]:
    if not any(HIDDEN in cell for row in rows[1:] for cell in row[1:]):
        return []
    return [f"{HIDDEN} is hidden, because it would reveal something about fewer than {least} rows."]


def _p_value(value: float) -> str:
    return "<0.0001" if value < 0.0001 else f"{value:.4f}"


def _width(text: str) -> int:
    return sum(1 + (unicodedata.east_asian_width(each) in "WF") for each in text)
