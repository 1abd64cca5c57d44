"""The figures of a report, as SVG."""

import io
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from shoal.analysis.display import number
from shoal.analysis.estimates import INTERCEPT
from shoal.analysis.regression import Fit
from shoal.analysis.result import Result
from shoal.analysis.summary import ColumnSummary
from shoal.analysis.tables import RATIOS, Row
from shoal.analysis.validation import CalibrationGroup
from shoal.tables.optional import library

_COLOUR, _GREY = "#00796b", "#888888"
_SMALL, _WIDE = (3.3, 2.4), (8.0, 4.4)
_LABEL_CHARACTERS = 48
_CATEGORIES_MAX = 12
_STYLE = {
    # Names come from other members. They stay text, even if they contain dollar signs.
    "text.parse_math": False,
    "text.usetex": False,
    "axes.formatter.use_mathtext": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "shoal",
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
}


def figures(result: Result) -> Iterator[tuple[str, str, str]]:
    """Yield the heading, the description and the SVG of each figure."""
    tables = result.tables()
    if result.fit:
        yield from _fit_figures(result.fit, tables)
    if "curves" in tables:
        svg = _svg(_WIDE, _survival, tables["curves"], result.request.grouping)
        yield "Survival curves", "Kaplan-Meier curves with 95% intervals", svg
    for column in result.summary.columns if result.summary else ():
        if column.histogram:
            yield "Histograms", column.name, _svg(_SMALL, _histogram, column)
    for column in result.summary.columns if result.summary else ():
        if any(column.statistics[0].counts):
            yield "Categories", column.name, _svg(_SMALL, _bars, column)


def _fit_figures(fit: Fit, tables: dict[str, list[Row]]) -> Iterator[tuple[str, str, str]]:
    if rows := [each for each in tables.get("coefficients", []) if each["term"] != INTERCEPT]:
        size, ratio = (_WIDE[0], 0.9 + 0.27 * len(rows)), RATIOS.get(fit.model.family)
        yield "Forest plot", "Estimates with 95% intervals", _svg(size, _forest, rows, ratio)
    for effect in fit.effects:
        points = [each for each in tables["effects"] if each["term"] == effect.term]
        yield "Smooth effects", effect.term, _svg(_SMALL, _effect, points)
    if fit.validation and fit.validation.calibration:
        svg = _svg((4.2, 3.8), _calibration, fit.validation.calibration)
        yield "Calibration", "Observed against predicted outcomes", svg


def _svg(size: tuple[float, float], draw: Callable[..., None], *content: Any) -> str:
    matplotlib, figure = (
        library(name, "stats", "a report") for name in ("matplotlib", "matplotlib.figure")
    )
    text = io.StringIO()
    with matplotlib.rc_context(_STYLE), warnings.catch_warnings():
        # The browser draws the letters, with fonts that Matplotlib may lack.
        warnings.filterwarnings("ignore", "Glyph|Matplotlib currently|constrained_layout")
        drawn = figure.Figure(size, layout="constrained")
        draw(drawn.add_subplot(), *content)
        drawn.savefig(text, format="svg", metadata={"Date": None, "Creator": None})
    return text.getvalue()


def _label(name: str, most: int = _LABEL_CHARACTERS) -> str:
    name = "".join(filter(str.isprintable, name))
    return name if len(name) <= most else f"{name[: most - 1]}…"


def _column(rows: Sequence[Row], name: str) -> list[Any]:
    return [each[name] for each in rows]


def _forest(axes: Any, rows: Sequence[Row], ratio: str | None) -> None:
    places = range(len(rows))
    axes.hlines(places, _column(rows, "lower"), _column(rows, "upper"), color=_COLOUR)
    axes.plot(_column(rows, "estimate"), places, "s", color=_COLOUR, markersize=4)
    axes.axvline(0, color=_GREY, linewidth=0.8, linestyle="--")
    axes.set_yticks(places, [_label(each["term"]) for each in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.set_xlabel(f"{ratio.replace('_', ' ') if ratio else 'estimate'} with 95% interval")
    lower, upper = axes.get_xlim()
    if ratio:
        # The axis holds logarithms, since a very wide interval would overflow as a ratio.
        ticks = _round_ratios(max(lower, -690), min(upper, 690))
        axes.set_xticks([*map(math.log, ticks)], [f"{each:g}" for each in ticks])
    names = (ratio, f"{ratio}_lower", f"{ratio}_upper") if ratio else ("estimate", "lower", "upper")
    texts = ["{} ({} to {})".format(*(number(row[name], 3) for name in names)) for row in rows]
    beside = axes.secondary_yaxis("right")
    beside.set_yticks(places, texts)
    for each in (axes, beside):
        each.tick_params(axis="y", length=0)
        each.spines[["left", "right"]].set_visible(False)


def _round_ratios(lower: float, upper: float) -> list[float]:
    """Return a few round numbers whose logarithms are in this range."""
    if upper - lower < 2:
        locator = library("matplotlib.ticker").MaxNLocator(6, steps=[1, 2, 5, 10])
        ticks = [*locator.tick_values(math.exp(lower), math.exp(upper))]
    else:
        stride, digits = 1 + int((upper - lower) / 16), (1, 2, 5) if upper - lower < 7 else (1,)
        powers = (each for each in range(-300, 300) if each % stride == 0)
        ticks = [digit * 10.0**power for power in powers for digit in digits]
    return [each for each in ticks if each > 0 and lower <= math.log(each) <= upper]


def _effect(axes: Any, points: Sequence[Row]) -> None:
    values = _column(points, "value")
    band = _column(points, "lower"), _column(points, "upper")
    axes.fill_between(values, *band, color=_COLOUR, alpha=0.2, linewidth=0)
    axes.plot(values, _column(points, "estimate"), color=_COLOUR)
    axes.axhline(0, color=_GREY, linewidth=0.8, linestyle="--")
    axes.locator_params(nbins=5)
    axes.set(title=_label(points[0]["term"], 32), ylabel="linear predictor")


def _calibration(axes: Any, groups: Sequence[CalibrationGroup]) -> None:
    predicted, observed = [each.predicted for each in groups], [each.observed for each in groups]
    ends = [min(*predicted, *observed), max(*predicted, *observed)]
    axes.plot(ends, ends, color=_GREY, linewidth=0.8, linestyle="--")
    axes.plot(predicted, observed, "o-", color=_COLOUR, markersize=4)
    axes.set(xlabel="mean prediction", ylabel="mean outcome")


def _survival(axes: Any, steps: Sequence[Row], by: str) -> None:
    lines = {}
    for group in dict.fromkeys(_column(steps, "group")):
        own = [{"time": 0, "survival": 1, "lower": 1, "upper": 1}]
        own += [each for each in steps if each["group"] == group]
        times, band = _column(own, "time"), (_column(own, "lower"), _column(own, "upper"))
        (line,) = axes.step(times, _column(own, "survival"), where="post")
        axes.fill_between(times, *band, step="post", color=line.get_color(), alpha=0.15, lw=0)
        lines[line] = _label(group)
    # A legend omits the labels that begin with an underscore.
    axes.legend([*lines], [f" {each}" for each in lines.values()], title=_label(by), frameon=False)
    axes.set(xlabel="time", ylabel="survival", ylim=(0, 1.02), xlim=(0, None))


def _histogram(axes: Any, column: ColumnSummary) -> None:
    """Draw merged bins as wider and lower bars, and open ends in grey."""
    bins = column.histogram
    widths = [b.upper - b.lower for b in bins if b.lower is not None and b.upper is not None]
    unit = min(widths, default=column.statistics[0].sd or 1.0)
    for each in bins:
        is_open = each.lower is None or each.upper is None
        width = 2 * unit if each.lower is None or each.upper is None else each.upper - each.lower
        end = (column.statistics[0].mean or 0.0) + unit if each.upper is None else each.upper
        start = end - width if each.lower is None else each.lower
        colour, height = _GREY if is_open else _COLOUR, each.count * unit / width
        axes.bar(start, height, width, align="edge", color=colour, edgecolor="white", lw=0.5)
    axes.locator_params(nbins=5)
    axes.set(title=_label(column.name, 32), ylabel=f"rows per {unit:.6g}")


def _bars(axes: Any, column: ColumnSummary) -> None:
    counts = zip(column.categories, column.statistics[0].counts, strict=True)
    shown, title = [(name, count) for name, count in counts if count], _label(column.name, 24)
    if len(shown) > _CATEGORIES_MAX:
        shown = sorted(shown, key=lambda each: -each[1])[:_CATEGORIES_MAX]
        title += f" (top {_CATEGORIES_MAX})"
    axes.barh(range(len(shown)), [count for _, count in shown], color=_COLOUR)
    axes.set_yticks(range(len(shown)), [_label(name, 18) for name, _ in shown])
    axes.invert_yaxis()
    axes.locator_params(axis="x", nbins=4)
    axes.set(title=title, xlabel="rows")
