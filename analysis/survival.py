"""Kaplan-Meier curves and the log-rank test."""

from dataclasses import dataclass

import numpy as np

from shoal.analysis.design import Design
from shoal.analysis.errors import AnalysisError
from shoal.analysis.event_times import common_event_times, follow_up
from shoal.analysis.json_form import JsonForm
from shoal.analysis.linear_algebra import Singular, inverse, product, quadratic_form
from shoal.analysis.planning import compare_sites, plan
from shoal.analysis.query import Floats, Integers, Steps, ask, both, integers
from shoal.analysis.site_data import Selection, SiteData
from shoal.analysis.study import Study
from shoal.analysis.summary import GROUPS_MAX
from shoal.analysis.suppression import hidden_cells


@dataclass(frozen=True)
class Curve(JsonForm):
    """One group's survival after each event time, while enough rows are at risk."""

    group: str
    rows: int
    # None if it is hidden.
    events: int | None
    times: tuple[float, ...]
    survival: tuple[float, ...]
    # Greenwood's variance of the logarithm of survival.
    log_variances: tuple[float, ...]


@dataclass(frozen=True)
class Survival(JsonForm):
    """The curves, and the log-rank statistic, which has one degree of freedom fewer."""

    curves: tuple[Curve, ...]
    log_rank: float | None


def estimate_survival(study: Study) -> Steps[tuple[Survival, int, int]]:
    """Return the curves, and the numbers of rows used and dropped."""
    planned = yield from plan(study)
    design, least = planned.design, study.limits.min_cell_count
    names = design.terms[0][0].names if design.terms else ("all",)
    if len(names) > GROUPS_MAX:
        raise AnalysisError(f"survival curves can compare at most {GROUPS_MAX} groups")
    common, _ = yield from both(
        common_event_times(design.outcome, planned.selection), compare_sites(study, planned)
    )
    sums = yield from ask(
        life_table,
        len(names) * (1 + 2 * len(common.times)),
        design=design.to_json(),
        selection=planned.selection,
        times=common.times.tolist(),
    )
    rows, at_risk, events = np.split(sums.reshape(len(names), -1), [1, 1 + len(common.times)], 1)
    totals = events.sum(1, keepdims=True)
    is_hidden = hidden_cells(totals, least)[:, 0]
    curves = []
    for group, name in enumerate(names):
        # The end of a curve would show when the last few people died.
        steps = (events[group] > 0) & (at_risk[group] >= least)
        risk, died = at_risk[group, steps].astype(float), events[group, steps].astype(float)
        curves.append(
            Curve(
                name,
                int(rows[group, 0]),
                None if is_hidden[group] else int(totals[group, 0]),
                tuple(common.times[steps].tolist()),
                tuple(np.cumprod((risk - died) / risk).tolist()),
                tuple(np.cumsum(died / (risk * np.maximum(risk - died, 1))).tolist()),
            )
        )
    statistic = None
    if len(names) > 1:
        try:
            statistic = _log_rank(at_risk.astype(float), events.astype(float))
        except Singular:
            study.warnings.append("there is no log-rank test, because a group is never at risk")
    return Survival(tuple(curves), statistic), int(rows.sum()), planned.rows - int(rows.sum())


def _log_rank(at_risk: Floats, events: Floats) -> float:
    """Return the statistic, from whole numbers with a row for each group; raises Singular."""
    risk, died = at_risk.sum(0), events.sum(0)
    shares = (at_risk / risk)[1:]
    weights = died * (risk - died) / np.maximum(risk - 1, 1)
    excess = events[1:].sum(1) - product(shares, died)
    variances = product(shares, weights)
    covariance = np.diag(variances) - [product(shares, weights * each) for each in shares]
    return quadratic_form(inverse(covariance, float(variances.max())), excess)


def life_table(
    data: SiteData, design: object, selection: Selection, times: list[float]
) -> Integers:
    """Answer for each group with its rows, and its rows at risk and events at each time."""
    parsed, table = Design.from_json(design), data.rows(selection)
    own, is_event = follow_up(table, data.request, parsed.outcome)
    reach = np.searchsorted(times, own, side="right")
    groups = parsed.terms[0][0].read(table) if parsed.terms else np.zeros(len(table))
    parts = []
    for group in range(len(parsed.terms[0][0].names) if parsed.terms else 1):
        leaving = np.bincount(reach[groups == group], minlength=len(times) + 1)
        events = np.bincount(reach[(groups == group) & is_event], minlength=len(times) + 1)
        parts += [leaving[::-1].cumsum()[::-1], events[1:]]
    return integers(*parts)


QUESTIONS = (life_table,)
