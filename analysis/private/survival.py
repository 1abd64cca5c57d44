"""Differentially private survival curves, from a life table on a grid of times."""

import math
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from shoal.analysis.columns.cells import OTHER
from shoal.analysis.columns.quantiles import round_step
from shoal.analysis.errors import AnalysisError
from shoal.analysis.linear_algebra import logarithm
from shoal.analysis.private.budget import Z95, Budget
from shoal.analysis.private.intervals import around, within
from shoal.analysis.private.log_rank import log_rank
from shoal.analysis.private.plan import BINS_MAX, Domain, follow_up, groups_of
from shoal.analysis.private.ranges import find_ranges
from shoal.analysis.query import Steps
from shoal.analysis.request import Request
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.analysis.summaries.survival import Curve, Survival, round_times
from shoal.tables.table import Floats, Integers

# The part of the budget for the test, if there are groups to compare.
_TEST = 0.4
# By how many standard deviations of their noise those at risk must exceed zero.
_CLEAR = 3.0


def estimate_privately(
    study: Study, budget: Budget, request: Request, people: float
) -> Steps[Survival]:
    """Return the curves of about this many people."""
    (time, event), groups = follow_up(request), groups_of(request)
    meaning = f"{event.value.name} = {event.labels[1]}"
    (time,) = yield from find_ranges(study, budget, people, [time])
    if time.fault:
        study.warn(f"there are no curves: {time.fault}")
        return Survival((), None, meaning)
    names = groups.labels if groups else ("all",)
    share = budget.left * (1 - _TEST) if len(names) > 1 else budget.left
    times = _times(request, time.high, people / len(names) / budget.deviation(share) ** 2)
    width = 2 * len(times) + 1
    call = {"follow_up": (time, event), "groups": groups, "times": times}
    table = yield from budget.count(by_exit, width * len(names), share, **call)
    cells, variance = table.values.reshape(-1, width), table.deviation * table.deviation
    marks = round_times(time.high)
    curves = [_curve(*each, variance, times, marks) for each in zip(names, cells, strict=True)]
    tested = [at for at, each in enumerate(curves) if each.times]
    common = _curve("", np.array([*map(math.fsum, cells.T)]), len(names) * variance, times, ())
    test = None
    if groups and len(tested) > 1 and common.times:
        hazards = np.array([0.0, *(-logarithm(max(each, 0.01)) for each in common.survival)])
        steps = np.array([0.0, *common.times])
        test = yield from log_rank(budget, (time, event), groups, tested, steps, hazards)
    if drowned := [each.group for each in curves if not each.times and each.group != OTHER]:
        study.warn(f"the noise drowns the curve of {', '.join(drowned):.500}, so it is left out")
    if len(names) > 1 and not test:
        study.warn("the noise drowns the log-rank test")
    statistic, widening = test or (None, None)
    shown = tuple(curves[at] for at in tested)
    return Survival(shown, statistic, meaning, tuple(marks) if shown else (), widening=widening)


def _times(request: Request, end: float, clarity: float) -> list[float]:
    """Return the ends of the steps. `clarity` is a group's people over a cell's variance."""
    step = Fraction(repr(request.time_step))
    if not step:
        # With more steps, the noise of their counts would approach the sampling error.
        step = round_step(Fraction(end) / int(within(clarity / 4, 5, BINS_MAX)))
    elif end > 10 * BINS_MAX * step:
        raise AnalysisError(f"the time step must be {end / BINS_MAX / 10:g} or more")
    count = math.ceil(Fraction(repr(end)) / step)
    return [*(float(step * each) for each in range(1, count)), end]


def by_exit(
    rows: Rows,
    place: int,
    follow_up: Sequence[Domain],
    groups: Domain | None,
    times: Sequence[float],
) -> Integers:
    """Tally each row as an event or as censored in a step. The last cell has those who remain."""
    del place
    time, event = follow_up
    values, is_event = rows.column(time.value).values, event.cells(rows) == 1
    # Whoever is censored at the end of a step was at risk throughout it.
    steps = np.where(
        is_event, np.searchsorted(times, values, "left"), np.searchsorted(times, values, "right")
    )
    cells = np.minimum(2 * steps + ~is_event, 2 * len(times))
    return np.asarray(cells + (2 * len(times) + 1) * (groups.cells(rows) if groups else 0))


def _curve(
    name: str, cells: Floats, variance: float, times: Sequence[float], marks: Sequence[float]
) -> Curve:
    """Return the actuarial estimate, as far as those at risk stand out from the noise."""
    left = np.cumsum(cells[::-1])[::-1]
    events, censored = cells[:-1:2], cells[1::2]
    at_risk = left[:-1:2] - censored / 2
    doubt = _CLEAR * np.sqrt(variance * np.arange(len(cells), 1, -2))
    known = int(np.append(at_risk > np.maximum(doubt, 1), False).argmin())
    # The derivative of the estimate by each cell, and Greenwood's sum.
    slopes, greenwood, value = np.zeros(len(cells)), 0.0, 1.0
    values, errors = [], []
    for step, (risk, died) in enumerate(zip(at_risk[:known], events, strict=False)):
        hazard = min(died / risk, 1)
        slopes *= 1 - hazard
        weights = np.append([hazard - 1, hazard / 2], np.full(len(cells) - 2 * step - 2, hazard))
        slopes[2 * step :] += value * weights / risk
        # Negative counts stay in the product, because clipping each would bias it.
        greenwood = (greenwood * (1 - hazard) + value * value * hazard / risk) * (1 - hazard)
        value *= 1 - hazard
        values.append(value)
        errors.append(math.sqrt(max(0, greenwood) + variance * math.fsum(slopes * slopes)))
    survival = _descending(np.array(values))
    rows, ends = round(within(left[0])), [0.0, *times]
    return Curve(
        name,
        rows,
        round(within(math.fsum(events), 0, rows)),
        tuple(ends[:known]),
        tuple(times[:known]),
        survival,
        end=ends[known],
        is_complete=known == len(times),
        at_risk=tuple(
            _at_risk(mark, ends, left[::2]) if mark <= ends[known] else None for mark in marks
        ),
        intervals=tuple(
            around(each, Z95 * error, 0, 1) for each, error in zip(survival, errors, strict=True)
        ),
    )


def _descending(values: Floats) -> tuple[float, ...]:
    """Return the descending probabilities whose largest distance from the values is least."""
    middle = (np.minimum.accumulate(values) + np.maximum.accumulate(values[::-1])[::-1]) / 2
    return tuple(np.clip(middle, 0, 1).tolist())


def _at_risk(mark: float, ends: Sequence[float], left: Floats) -> int:
    step = max(0, int(np.searchsorted(ends, mark)) - 1)
    part = (mark - ends[step]) / (ends[step + 1] - ends[step])
    return round(within(left[step] + part * (left[step + 1] - left[step])))
