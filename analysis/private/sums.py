"""The only question of a private summary or curve: a table of cells, with the Laplace mechanism.

Adding or removing a person changes a table by at most one in all, so a table with the scale s costs
the epsilon 1 / s. The costs of an analysis add up to its epsilon, and delta is 0. A table may be
chosen from the earlier ones, whatever another site has added to those.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np

from shoal.analysis.private.noise import SCALE_PARTS, Noise
from shoal.analysis.private.plan import Domain, groups_of
from shoal.analysis.query import Steps, ask
from shoal.analysis.site_data import Rows, SiteData
from shoal.analysis.study import Study
from shoal.tables.table import Floats, Integers

# 95% of a Laplace distribution is within this many standard deviations, and more of a sum of them.
REACH = 2.12
# Returns the cells of each row and its amounts in them, which are not negative and add up to
# `unit`. It must look at one row at a time.
Tally = Callable[..., tuple[Integers, Integers | int]]
Interval = tuple[float, ...]


@dataclass(frozen=True)
class Noisy:
    """A table with a row for each group, and the variance of the noise in each cell."""

    cells: Floats
    variance: float


def noisy_table(
    study: Study, share: Fraction, tally: Tally, width: int, unit: int = 1, **arguments: Any
) -> Steps[Noisy]:
    """Spend a share of the epsilon on a table, in which each person has the total 1."""
    groups = groups_of(study.request)
    scale = math.ceil(SCALE_PARTS * unit / (share * Fraction(study.request.epsilon)))
    sums = yield from ask(
        noisy_cells,
        _length(groups, width),
        scale=scale,
        nonce=next(study.nonces),
        groups=groups,
        tally=tally,
        width=width,
        unit=unit,
        arguments=[*arguments.items()],
    )
    variance = 2 * copies_of_noise(study) * Fraction(scale, SCALE_PARTS * unit) ** 2
    return Noisy(sums.reshape(-1, width) / unit, float(variance))


def shares_of(study: Study, place: int) -> int:
    """Return which part of the noise a site adds, so that any party leaves all of it to others."""
    if not study.is_pooled:
        return 1
    return (len(study.leaders) - 1) * study.parties.count(study.parties[place])


def copies_of_noise(study: Study) -> Fraction:
    """Return how many times a sum has the variance that the guarantee needs."""
    return sum((Fraction(1, shares_of(study, it)) for it in range(len(study.sites))), Fraction())


def noisy_cells(data: SiteData, scale: int, nonce: int, **table: Any) -> Integers:
    """Answer `noisy_table`."""
    noise, shares = Noise(data.secret.of("private", nonce)), shares_of(data.study, data.place)
    exact = exact_cells(data.used, **table)
    return exact + np.array([noise.laplace(scale, shares) for _ in exact], np.int64)


def exact_cells(
    rows: Rows,
    groups: Domain | None,
    tally: Tally,
    width: int,
    unit: int,
    arguments: list[tuple[str, Any]],
) -> Integers:
    """Return a table without its noise. The last group has the rows without one."""
    cells, amounts = tally(rows, **dict(arguments))
    table = np.zeros(_length(groups, width), np.int64)
    np.add.at(table, cells + width * (groups.cells(rows) if groups else 0), amounts)
    assert table.sum() == unit * len(rows)
    return table


def _length(groups: Domain | None, width: int) -> int:
    return width * (len(groups.labels) + 1 if groups else 1)


def everyone(rows: Rows) -> tuple[Integers, int]:
    """Tally all rows in one cell."""
    return np.zeros(len(rows), np.int64), 1


def around(value: float, reach: float, low: float = 0.0, high: float = math.inf) -> Interval:
    """Return an interval within the possible values."""
    return tuple(within(each, low, high) for each in (value - reach, value + reach))


def around_count(value: float, variance: float) -> Interval:
    """Return the 95% interval of a count, in whole numbers."""
    lower, upper = around(value, REACH * math.sqrt(variance))
    return float(math.floor(lower)), float(math.ceil(upper))


def within(value: float, low: float = 0.0, high: float = math.inf) -> float:
    """Return the nearest possible value."""
    return float(min(max(low, value), high))
