"""The derivatives of Cox's partial likelihood, with Efron's approximation for ties.

They are linear in a site's own sums over the risk sets, given the totals of those sums. In a model
that is stratified by site, the totals are the site's own sums, which never leave it. With a common
baseline hazard, each iteration first adds them over all sites.
"""

from typing import Any

import numpy as np

from shoal.analysis.event_times import EventTimes, follow_up, own_event_times
from shoal.analysis.fixed_point import decode_reals, encode_reals
from shoal.analysis.newton import Derivatives
from shoal.analysis.query import Floats, Integers, Steps, ask, integers
from shoal.analysis.scaling import Scaled
from shoal.analysis.site_data import SiteData

# The largest magnitude of the logarithm of a sum of hazards, in floating point and in fixed point.
_LOCAL_RANGE, _COMMON_RANGE = 300, 70
# One outlier can have a hazard that is many orders of magnitude above all others.
_HAZARD_LIMBS = 6


def stratified_derivatives(scaled: Scaled, point: Floats) -> Steps[Derivatives]:
    """Return the derivatives of the model in which each site has its own baseline hazard."""
    length = Derivatives.length(len(point))
    sums = yield from ask(stratum_sums, length, scaled=scaled.to_json(), point=point.tolist())
    return Derivatives.decode(sums, len(point))


def stratum_sums(data: SiteData, scaled: object, point: list[float]) -> Integers:
    """Answer `stratified_derivatives`."""
    rows = _RiskSets(data, Scaled.from_json(scaled), point, None)
    own = rows.sums()
    return rows.derivatives(own, own).encode()


def common_derivatives(scaled: Scaled, common: EventTimes, point: Floats) -> Steps[Derivatives]:
    """Return the derivatives of the model with one baseline hazard, in two sums."""
    model = {
        "scaled": scaled.to_json(),
        "point": point.tolist(),
        "times": common.times.tolist(),
        "events": common.events.tolist(),
    }
    sets = len(common.times) + int((common.events > 1).sum())
    sums = yield from ask(risk_set_sums, _HAZARD_LIMBS * sets * (1 + len(point)), **model)
    totals = decode_reals(sums, _HAZARD_LIMBS).tolist()
    sums = yield from ask(share_sums, Derivatives.length(len(point)), totals=totals, **model)
    return Derivatives.decode(sums, len(point))


def risk_set_sums(data: SiteData, **model: Any) -> Integers:
    """Answer with the sums over each risk set, and over the events at each tied time."""
    return encode_reals(_common(data, **model).sums(), limbs=_HAZARD_LIMBS)


def share_sums(data: SiteData, totals: list[float], **model: Any) -> Integers:
    """Answer with this site's share of the derivatives."""
    rows = _common(data, **model)
    own = rows.sums()
    return rows.derivatives(own, np.reshape(totals, own.shape)).encode()


def _common(
    data: SiteData, scaled: object, point: list[float], times: list[float], events: list[int]
) -> "_RiskSets":
    common = EventTimes(np.array(times), integers(events))
    return _RiskSets(data, Scaled.from_json(scaled), point, common)


class _RiskSets:
    """A site's rows at one point of the search."""

    def __init__(
        self, data: SiteData, model: Scaled, point: list[float], common: EventTimes | None
    ) -> None:
        self._data, self._model = data, model
        table = data.rows(model.selection)
        times, self._is_event = follow_up(table, data.request, model.design.outcome)
        axis = common or own_event_times(times, self._is_event)
        self._events, self._is_tied = axis.events, axis.events > 1
        # A row is in the first `reach` risk sets.
        self._reach = np.searchsorted(axis.times, times, side="right")
        self._linear = np.concatenate([block @ point for _, block in model.blocks(data)])
        if not common:
            self._linear -= self._linear.mean()
        self._range = _COMMON_RANGE if common else _LOCAL_RANGE
        self._hazards = np.exp(np.minimum(self._linear, self._range)) * (self._reach > 0)

    def sums(self) -> Floats:
        """Sum hazard * (1, columns) over each risk set, and then over the events of each tie."""
        width = 1 + self._model.design.width
        leaving, failing = np.zeros((2, width, 1 + len(self._events)))
        for rows, block in self._model.blocks(self._data):
            reach, is_event = self._reach[rows], self._is_event[rows]
            weighted = np.vstack([np.ones(len(block)), block.T]) * self._hazards[rows]
            for index, column in enumerate(weighted):
                np.add.at(leaving[index], reach, column)
                np.add.at(failing[index], reach[is_event], column[is_event])
        at_risk = leaving.T[:0:-1].cumsum(0)[::-1]
        return np.vstack([at_risk, failing.T[1:][self._is_tied]])

    def derivatives(self, own: Floats, totals: Floats) -> Derivatives:
        """Return this site's share, given its own result of `sums` and that of the stratum."""
        events, is_tied, count = self._events, self._is_tied, len(self._events)
        size = self._model.design.width
        tied_hazards = np.zeros(count)
        tied_hazards[is_tied] = totals[count:, 0]
        # Efron removes a growing fraction of the tied rows from the risk set of each tied event.
        time = np.repeat(np.arange(count), events)
        fraction = (np.arange(len(time)) - (events.cumsum() - events)[time]) / events[time]
        remaining = totals[time, 0] - fraction * tied_hazards[time]
        is_high = (self._linear[self._reach > 0] > self._range).any()
        if is_high or (remaining < np.exp(-self._range)).any():
            return Derivatives.out_of_range(size)

        def by_time(values: Floats) -> Floats:
            return np.bincount(time, values, count).astype(np.float64)

        event_time = self._reach[self._is_event] - 1
        value = self._linear[self._is_event].sum()
        value -= (by_time(np.log(remaining)) / events)[event_time].sum()
        expected = np.append(0, by_time(1 / remaining).cumsum())[self._reach]
        expected[self._is_event] -= by_time(fraction / remaining)[event_time]
        expected *= self._hazards
        gradient, information = np.zeros(size), np.zeros((size, size))
        for rows, block in self._model.blocks(self._data):
            gradient += (self._is_event[rows] - expected[rows]) @ block
            information += (block.T * expected[rows]) @ block
        plain, mixed, squared = (by_time(fraction**n / remaining**2)[:, None] for n in range(3))
        at_risk, tied = totals[:count, 1:], totals[count:, 1:]
        partners = np.vstack([plain * at_risk, squared[is_tied] * tied])
        partners[:count][is_tied] -= mixed[is_tied] * tied
        partners[count:] -= (mixed * at_risk)[is_tied]
        return Derivatives(value, gradient, information - own[:, 1:].T @ partners)


QUESTIONS = (stratum_sums, risk_set_sums, share_sums)
