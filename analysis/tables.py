"""The tables of a result as rows of plain values, with confidence intervals and p-values."""

import math
from typing import Any

from shoal.analysis.numeric_summary import QUANTILES
from shoal.analysis.regression import Fit
from shoal.analysis.request import BINOMIAL, COX, GAUSSIAN, POISSON
from shoal.analysis.summary import Summary
from shoal.analysis.survival import Curve, Survival
from shoal.tables.optional import library

Row = dict[str, Any]
ALL = "(all)"
RATIOS = {BINOMIAL: "odds_ratio", POISSON: "rate_ratio", COX: "hazard_ratio"}
# The normal quantile for 95% intervals.
_Z = 1.959963984540054


def of_summary(summary: Summary) -> dict[str, list[Row]]:
    """Return the tables `columns`, `categories`, `histograms` and `groups`."""
    columns, categories, histograms = [], [], []
    used = {name for c in summary.columns for each in c.statistics for name in each.quantiles or ()}
    for column in summary.columns:
        for group, each in zip((ALL, *summary.groups), column.statistics, strict=True):
            place: Row = {"column": column.name, "group": group}
            columns.append(
                place
                | {"count": each.count, "missing": each.missing, "mean": each.mean, "sd": each.sd}
                | {name: (each.quantiles or {}).get(name) for name in QUANTILES if name in used}
                | {"quantile_error": each.quantile_error}
            )
            for name, count in zip(column.categories, each.counts, strict=True):
                percent = 100 * count / each.count if count is not None and each.count else None
                categories.append(place | {"category": name, "count": count, "percent": percent})
        histograms += [{"column": column.name, **each.to_json()} for each in column.histogram]
    sizes = zip(summary.groups, summary.group_rows, strict=True)
    groups = [{"group": group, "rows": rows} for group, rows in sizes]
    return {
        "columns": columns,
        "categories": categories,
        "histograms": histograms,
        "groups": groups,
    }


def of_fit(fit: Fit) -> dict[str, list[Row]]:
    """Return the tables `coefficients`, `effects`, `statistics`, `validation` and `calibration`."""
    special, family = _special(), fit.model.family
    degrees = (
        fit.statistics["residual_degrees"] if family == GAUSSIAN and not fit.is_robust else None
    )
    reach = float(special.stdtrit(degrees, 0.975)) if degrees else _Z

    def interval(estimate: float, error: float) -> Row:
        lower, upper = estimate - reach * error, estimate + reach * error
        return {"estimate": estimate, "std_error": error, "lower": lower, "upper": upper}

    coefficients = []
    for each in fit.coefficients:
        statistic = each.estimate / each.std_error
        tail = special.stdtr(degrees, -abs(statistic)) if degrees else special.ndtr(-abs(statistic))
        row = {"term": each.term, **interval(each.estimate, each.std_error)}
        row |= {"statistic": statistic, "p_value": 2 * float(tail)}
        if ratio := RATIOS.get(family):
            names = {"estimate": ratio, "lower": f"{ratio}_lower", "upper": f"{ratio}_upper"}
            row |= {new: math.exp(min(row[old], 700)) for old, new in names.items()}
        coefficients.append(row)
    validation = fit.validation
    return {
        "coefficients": coefficients,
        "effects": [
            {"term": effect.term, "value": knot, **interval(estimate, error)}
            for effect in fit.effects
            for knot, estimate, error in zip(
                effect.knots, effect.estimates, effect.std_errors, strict=True
            )
        ],
        "statistics": [fit.statistics],
        "validation": [{"rows": validation.rows, **validation.metrics}] if validation else [],
        "calibration": [each.to_json() for each in validation.calibration] if validation else [],
    }


def of_survival(survival: Survival) -> dict[str, list[Row]]:
    """Return the tables `groups`, `curves` and `log_rank`."""
    groups, curves, test = [], [], []
    for curve in survival.curves:
        curves += (steps := _steps(curve))
        medians = {
            name: next((each["time"] for each in steps if each[key] <= 0.5 + 1e-12), None)
            for name, key in (
                ("median", "survival"),
                ("median_lower", "lower"),
                ("median_upper", "upper"),
            )
        }
        groups.append({"group": curve.group, "rows": curve.rows, "events": curve.events} | medians)
    if (statistic := survival.log_rank) is not None:
        degrees = len(survival.curves) - 1
        p_value = float(_special().chdtrc(degrees, statistic))
        test.append({"chi_squared": statistic, "degrees": degrees, "p_value": p_value})
    return {"groups": groups, "curves": curves, "log_rank": test}


def _steps(curve: Curve) -> list[Row]:
    """Return a curve with intervals on the log-log scale, which stay between 0 and 1."""
    steps = []
    for time, value, variance in zip(curve.times, curve.survival, curve.log_variances, strict=True):
        power = math.exp(_Z * math.sqrt(variance) / -math.log(value)) if value else 1.0
        bounds = {"lower": value**power, "upper": value ** (1 / power)}
        steps.append({"group": curve.group, "time": time, "survival": value} | bounds)
    return steps


def _special() -> Any:
    return library("scipy.special", "stats", "a p-value")
