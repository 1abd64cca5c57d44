"""A lower bound on a mechanism's epsilon, from a membership inference attack on a single run.

Each canary record is included or left out by a coin flip. An auditor who sees the mechanism's
output guesses the flips that it is most confident about. Under differential privacy no guess is
correct with a probability above e^epsilon / (1 + e^epsilon), so many correct guesses rule out a
small epsilon.

Source: Steinke, Nasr and Jagielski, Privacy Auditing with One (1) Training Run (2023).
"""

import math
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.stats import binom

# Probability with which the bound may be wrong.
DOUBT = 0.05
# Fractions of the records to guess. Few guesses are more reliable and many prove more; each
# fraction is a separate test, and they share DOUBT.
SHARES = (1.0, 0.5, 0.25, 0.125, 0.0625, 0.03125)
EPSILON_MAX, PRECISION = 32.0, 1e-3


class AuditResult(NamedTuple):
    """The result of an audit. epsilon: a lower bound on the mechanism's epsilon."""

    epsilon: float
    guesses: int
    right: int


def audit(scores: npt.ArrayLike, included: npt.ArrayLike, delta: float) -> AuditResult:
    """Guess that the records with the highest scores were in and those with the lowest out.

    scores: one per record, computed from the mechanism's output but not from the coin flips.
    included: the coin flips. delta: that of the mechanism's privacy guarantee.
    """
    order = np.argsort(np.asarray(scores), kind="stable")
    coins = np.asarray(included, bool)[order]
    found = []
    for share in SHARES:
        half = int(share * len(coins) / 2)
        right = int(coins[len(coins) - half :].sum() + (~coins[:half]).sum())
        epsilon = least_epsilon(
            2 * half, right, records=len(coins), delta=delta, doubt=DOUBT / len(SHARES)
        )
        found.append(AuditResult(epsilon, 2 * half, right))
    return max(found)


def least_epsilon(
    guesses: int, right: int, *, records: int, delta: float, doubt: float = DOUBT
) -> float:
    """Return the largest epsilon under which so many right guesses have a probability below
    `doubt`; 0 if there is none."""
    low, high = 0.0, EPSILON_MAX
    if chance(guesses, right, records=records, epsilon=low, delta=delta) >= doubt:
        return 0.0
    while high - low > PRECISION:
        middle = (low + high) / 2
        is_ruled_out = chance(guesses, right, records=records, epsilon=middle, delta=delta) < doubt
        low, high = (middle, high) if is_ruled_out else (low, middle)
    return low


def chance(guesses: int, right: int, *, records: int, epsilon: float, delta: float) -> float:
    """Return an upper bound on the probability of `right` or more correct guesses."""
    fewer = np.arange(right + 1)
    tails = binom.sf(right - 1 - fewer, guesses, 1 / (1 + math.exp(-epsilon)))
    # With probability delta a record may be leaked outright. That helps most where only a few more
    # correct guesses are needed.
    gains = (tails[1:] - tails[0]) / fewer[1:]
    return float(tails[0] + 2 * records * delta * gains.max(initial=0.0))
