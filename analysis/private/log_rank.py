"""A private log-rank test: each group's events, less those that the common hazard expects.

The risk sets of the exact test depend on other people. Here they are replaced by a hazard that has
been published, so that each person has a residual of their own.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from shoal.analysis.linear_algebra import Singular, inverse, quadratic_form, total
from shoal.analysis.private.budget import Budget
from shoal.analysis.private.mechanism import Cells
from shoal.analysis.private.plan import Domain
from shoal.analysis.query import Steps
from shoal.analysis.site_data import Rows
from shoal.tables.table import Floats

# Follow-up is censored where the cumulative hazard reaches this, which bounds each residual.
_HAZARD_MAX = 1.6
# The part of the budget for the expected events. The residuals have the rest.
_EXPECTED = 0.15


def log_rank(
    budget: Budget,
    follow_up: Sequence[Domain],
    groups: Domain,
    tested: Sequence[int],
    times: Floats,
    hazards: Floats,
) -> Steps[tuple[float, float] | None]:
    """Return the statistic, and the factor by which the noise has widened its standard errors.

    `hazards` is the cumulative hazard of all groups at `times`. None is for a test that the noise
    has drowned.
    """
    bound, size, rest = min(max(float(hazards[-1]), 1.0), _HAZARD_MAX), len(tested), budget.left
    residuals, counted = yield from budget.spend(
        to_residuals,
        (size, rest * (1 - _EXPECTED)),
        (size, rest * _EXPECTED),
        follow_up=follow_up,
        groups=groups,
        tested=tested,
        curve=(times, hazards),
        bound=bound,
    )
    excess, noise = bound * residuals.values, (bound * residuals.deviation) ** 2
    expected = np.maximum(bound * counted.values, bound * counted.deviation)
    shares, events = expected / total(expected), total(expected) + max(total(excess), 0)
    # Under the hypothesis, whatever the published hazard has missed is spread by these shares.
    centred = (excess - shares * total(excess))[1:]
    sampling = events * (np.diag(shares) - np.outer(shares, shares))[1:, 1:]
    blur = np.eye(size) - shares[:, None] - shares + size * np.outer(shares, shares)
    doubt = (total(excess) / total(expected) * bound * counted.deviation) ** 2
    covariance = sampling + (noise + doubt) * blur[1:, 1:]
    try:
        statistic = quadratic_form(inverse(covariance, float(covariance.max())), centred)
    except Singular:
        return None
    if total(bound * counted.values) < 3 * bound * counted.deviation * np.sqrt(size):
        return None
    return statistic, float(np.sqrt(total(covariance.diagonal()) / total(sampling.diagonal())))


def to_residuals(
    rows: Rows,
    place: int,
    follow_up: Sequence[Domain],
    groups: Domain,
    tested: Sequence[int],
    curve: tuple[Floats, Floats],
    bound: float,
) -> Iterator[tuple[Cells, Cells]]:
    """Contribute a person's residual and expected events to their group."""
    del place
    (time, event), (times, hazards) = follow_up, curve
    values = rows.numbers(time.value)
    expected = np.interp(values, times, hazards)
    is_counted = (event.cells(rows) == 1) & (values <= times[-1]) & (expected <= bound)
    cells = np.array([tested.index(it) if it in tested else -1 for it in range(groups.size)])
    places = cells[groups.cells(rows)][:, None]
    expected = np.minimum(expected, bound)[:, None]
    weights = (places >= 0) / bound
    yield (
        Cells(places, weights * (is_counted[:, None] - expected)),
        Cells(places, weights * expected),
    )
