"""Count the people of a private analysis, and find the sites that have hardly any."""

from collections.abc import Sized

import numpy as np

from shoal.analysis.private.budget import Budget, NoisySum
from shoal.analysis.query import Steps
from shoal.analysis.study import Study
from shoal.tables.table import Integers

_SITES_SHARE = 0.01
# A site of the average size must exceed zero by this many standard deviations.
_CLARITY = 8


def count_privately(study: Study, budget: Budget) -> Steps[NoisySum]:
    """Return the number of people. Warn of a site that another coding may have left out."""
    counted, sites = (yield from budget.count_people()), len(study.sites)
    deviation = float(counted.values[0]) / sites / _CLARITY
    if sites > 1 and deviation > budget.deviation(_SITES_SHARE):
        share = budget.share_for(deviation / 10, _SITES_SHARE)
        found = yield from budget.count(by_site, sites, share)
        if absent := study.names(found.values < 2.5 * found.deviation):
            study.warn(
                f"hardly anyone at {absent} is in the cohort; if that is unexpected, `shoal job "
                "show` there says whether its values fit"
            )
    return counted


def by_site(people: Sized, place: int) -> Integers:
    """Tally each person at their site."""
    return np.full(len(people), place)
