"""Find the range of each number that the dictionary gives none, for summaries and curves."""

from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction

import numpy as np

from shoal.analysis.columns.quantiles import round_step
from shoal.analysis.private.budget import Budget
from shoal.analysis.private.plan import Domain
from shoal.analysis.private.scales import Scale, Scales, Values
from shoal.analysis.private.units import find_other_unit
from shoal.analysis.query import Steps, together
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.tables.table import Integers

_SHARE = 0.1
# The share for each count of the people beyond the ranges, and the most counts.
_TAILS_SHARE, _TAIL_COUNTS = 0.025, 6
# The part of a range that is added at each end, for values that are too rare to be seen.
_MARGIN = 0.2


def find_ranges(
    study: Study, budget: Budget, people: float, domains: Sequence[Domain]
) -> Steps[list[Domain]]:
    """Return the domains with ranges. One that cannot be pooled gets a `fault` instead."""
    found = [*domains]
    places = [at for at, each in enumerate(domains) if not (each.labels or each.has_range)]
    if not places:
        return found
    columns = Values(tuple(domains[at].value for at in places))
    # A closer look would narrow a range to most people, and limiting the others would bias a mean.
    known = yield from Scales(budget, people, columns).magnitudes(range(len(places)), _SHARE)
    scales = [*map(known.get, range(len(places)))]
    for at, scale in zip(places, scales, strict=True):
        if scale is None:
            fault = f'the noise drowns "{found[at].value.name}"; a range in a dictionary would help'
            found[at] = replace(found[at], fault=fault)
        else:
            found[at] = _with_margin(found[at], scale)
    numbers = {
        index: (domains[at].value.name, scale)
        for index, (at, scale) in enumerate(zip(places, scales, strict=True))
        if scale and not domains[at].unit
    }
    if other := (yield from find_other_unit(study, budget, people, columns, numbers)):
        index, fault = other
        found[places[index]] = replace(found[places[index]], fault=fault)
    places = [at for at in places if not found[at].fault]
    share = _TAILS_SHARE / max(len(places), 1)
    widened = yield from together(_with_tails(budget, found[at], share) for at in places)
    for at, each in zip(places, widened, strict=True):
        found[at] = each
    return found


def _with_margin(domain: Domain, scale: Scale) -> Domain:
    margin = _MARGIN * (scale.high - scale.low)
    low = scale.low - margin if scale.low < 0 else max(scale.low - margin, 0.0)
    return _rounded(domain, low, scale.high + margin)


def _rounded(domain: Domain, low: float, high: float) -> Domain:
    step = round_step(Fraction(high - low) / 40)
    ends = step * (Fraction(low) // step), -step * (-Fraction(high) // step)
    return replace(domain, low=float(ends[0]), high=float(ends[1]))


def _with_tails(budget: Budget, domain: Domain, share: float) -> Steps[Domain]:
    """Widen a range for as long as the people beyond it stand out from the noise."""
    for _ in range(_TAIL_COUNTS):
        found = yield from budget.count(by_side, 2, share, domain=domain)
        is_below, is_above = found.values > 3 * found.deviation
        if not (is_below or is_above):
            break
        span = domain.high - domain.low
        domain = _rounded(domain, domain.low - span * is_below, domain.high + span * is_above)
    return domain


def by_side(rows: Rows, place: int, domain: Domain) -> Integers:
    """Tally the rows below a range, and those above it."""
    del place
    values = rows.numbers(domain.value)
    return np.select([values < domain.low, values > domain.high], [0, 1], -1)
