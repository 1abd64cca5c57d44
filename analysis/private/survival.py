"""Differentially private survival curves, from a life table on a grid of times."""

import math
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from shoal.analysis.columns.quantiles import round_step
from shoal.analysis.private.plan import BINS_MAX, Domain, follow_up, groups_of
from shoal.analysis.private.sums import REACH, around, everyone, noisy_table, within
from shoal.analysis.query import Steps
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.analysis.summaries.survival import Curve, Survival, round_times
from shoal.tables.table import Floats, Integers

# The part of epsilon that chooses the number of steps, unless the request has a time step.
_CHOICE = Fraction(1, 10)
_NORMAL_REACH = 1.96


def estimate_privately(study: Study) -> Steps[tuple[int, Survival]]:
    """Return the number of people and their curves."""
    request = study.request
    (time, event), groups = follow_up(request), groups_of(request)
    names = groups.labels if groups else ("all",)
    step, share = Fraction(repr(request.time_step)), Fraction(1)
    if not step:
        first = yield from noisy_table(study, _CHOICE, everyone, 1)
        share -= _CHOICE
        size = math.fsum(first.cells[: len(names), 0]) / len(names)
        # With more steps, the noise of their counts would approach the sampling error.
        steps = within(size / (16 * first.variance * float((_CHOICE / share) ** 2)), 5, BINS_MAX)
        step = round_step(Fraction(time.high) / int(steps))
    count = math.ceil(Fraction(repr(time.high)) / step)
    times = [*(float(step * each) for each in range(1, count)), time.high]
    table = yield from noisy_table(
        study, share, by_exit, 2 * len(times) + 1, time=time, event=event, times=times
    )
    marks = round_times(time.high)
    curves = tuple(
        _curve(name, cells, table.variance, times, marks)
        for name, cells in zip(names, table.cells, strict=False)
    )
    if len(curves) > 1:
        study.warn("private curves have no log-rank test; compare their intervals")
    meaning = f"{event.value.name} = {event.labels[1]}"
    return sum(each.rows for each in curves), Survival(curves, None, meaning, tuple(marks))


def by_exit(
    rows: Rows, time: Domain, event: Domain, times: Sequence[float]
) -> tuple[Integers, int]:
    """Tally each row as an event or as censored in a step. The last cell has those who remain."""
    values, is_event = rows.column(time.value).values, event.cells(rows) == 1
    # Whoever is censored at the end of a step was at risk throughout it.
    steps = np.where(
        is_event, np.searchsorted(times, values, "left"), np.searchsorted(times, values, "right")
    )
    return np.minimum(2 * steps + ~is_event, 2 * len(times)), 1


def _curve(
    name: str, cells: Floats, variance: float, times: Sequence[float], marks: Sequence[float]
) -> Curve:
    """Return the actuarial estimate, as far as those at risk stand out from the noise."""
    left = np.cumsum(cells[::-1])[::-1]
    events, censored = cells[:-1:2], cells[1::2]
    at_risk = left[:-1:2] - censored / 2
    doubt = REACH * np.sqrt(variance * np.arange(len(cells), 1, -2))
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
        noise = REACH * REACH * variance * math.fsum(slopes * slopes)
        errors.append(math.sqrt(max(0, greenwood) + noise / (_NORMAL_REACH * _NORMAL_REACH)))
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
            around(each, _NORMAL_REACH * error, 0, 1)
            for each, error in zip(survival, errors, strict=True)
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
