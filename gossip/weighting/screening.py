"""How one member judges the updates that the others contributed to a checkpoint. Pure.

There are three tests, each of which returns a result for the members that it does not clear:

    by_loss        the member's validation loss with and without a part of each contribution
    by_size        in exact rounds, an update that is larger than any before by orders of magnitude
    by_direction   for programs, an update that opposes the others from the start of a run

Members with different data always work against each other a little. So each test compares a member
with the others, of which fewer than a third may be harmful too (docs/adr/0048).
"""

import math
from collections.abc import Iterable, Mapping
from statistics import median
from typing import NamedTuple

# Removing a whole contribution would leave the others' reaction to it, which is harmful too.
REMOVED_SHARE = 0.25
# The part that is removed must account for this share of the loss, and for at least LOSS_MIN.
LOSS_SHARE, LOSS_MIN = 0.025, 0.01
# A harmful member does this many times the harm of an ordinary one.
OUTLIER = 3
# For a stark outlier, grave harm counts double, because the next checkpoint may be so bad that no
# test works on it. Slight harm counts half, since it adds up in a model that learns slowly.
STARK_OUTLIER, GRAVE_SHARE, GRAVE_MIN, SLIGHT_SHARE = 10, 0.1, 0.1, 0.005
# At first, all honest updates help. Later ones overshoot, and hide moderate harm in that noise.
FIRST_SHARE = 0.05
SIZE_FACTOR = 1000
# Later on, every member that differs from the others opposes them.
DIRECTION_ROUNDS = 4
# The cosine at which the others clearly agree, and the share of it by which a member opposes them.
AGREEMENT_MIN, OPPOSED_SHARE = 0.1, 0.75
# The strikes of a harmful result, and those after which a member objects. A harmless result clears
# them.
HARMFUL, STRIKES = 2, 4


class Result(NamedTuple):
    """The strikes of one test, which are 0 if it is inconclusive, and a sentence of evidence."""

    strikes: int
    evidence: str


Results = dict[bytes, Result]


class Effect(NamedTuple):
    """The loss without REMOVED_SHARE of a member's contribution, and that contribution's norm."""

    loss: float
    norm: float


def _ordinary(values: Iterable[float], members: int) -> float:
    """Return the largest value that is left without those of the members that may be harmful."""
    ranked = sorted(values, reverse=True)
    return ranked[min(max(1, (members - 1) // 3), len(ranked) - 1)]


def by_loss(
    loss: float,
    effects: Mapping[bytes, Effect],
    members: int,
    height: int,
    *,
    is_first: bool = False,
) -> Results:
    """Judge the other members by this node's loss at a checkpoint, in a mesh of this size.

    `is_first` says that the checkpoint is the first of the run.
    """
    usual = median(each.norm for each in effects.values()) or 1.0
    # A member with more data has a larger effect, which alone must not make it an outlier.
    harms = {n: (loss - each.loss) / max(1.0, each.norm / usual) for n, each in effects.items()}
    ordinary, results = max(0.0, _ordinary(harms.values(), members)), {}
    benefit = -median(harms.values())
    for member, each in effects.items():
        harm, ratio = loss - each.loss, harms[member] / (ordinary or math.ulp(1))
        if ratio <= 1:
            continue
        strikes = HARMFUL * (ratio > OUTLIER and harm > max(LOSS_MIN, LOSS_SHARE * abs(loss)))
        is_grave = ratio > STARK_OUTLIER and harm > max(GRAVE_MIN, GRAVE_SHARE * abs(loss))
        if is_grave or (strikes and is_first and harm > FIRST_SHARE * abs(loss)):
            strikes = STRIKES
        elif ratio > STARK_OUTLIER and harm > max(LOSS_MIN, SLIGHT_SHARE * abs(loss), benefit / 2):
            strikes = max(1, strikes)
        results[member] = Result(
            strikes,
            f"this node's validation loss at checkpoint {height} is {loss:.3g}, but "
            f"{each.loss:.3g} without a quarter of that member's latest updates",
        )
    return results


def by_size(norms: Mapping[bytes, float], largest: Mapping[bytes, float], height: int) -> Results:
    """Judge the updates of a round by their norms. `largest` has each member's largest so far."""
    usual = _ordinary(largest.values(), len(largest))
    return {
        member: Result(
            STRIKES,
            f"its update in checkpoint {height} has the norm {norm:.3g}, whereas the usual ones "
            f"are below {usual:.3g}",
        )
        for member, norm in norms.items()
        if norm > SIZE_FACTOR * usual > 0
    }


def by_direction(cosines: Mapping[bytes, float], members: int, height: int) -> Results:
    """Judge the other members by the cosine between their updates and this node's."""
    usual = -_ordinary((-each for each in cosines.values()), members)
    return {
        member: Result(
            HARMFUL,
            f"its update in checkpoint {height} opposes this node's (cosine {cosine:.2f}), "
            f"whereas the other members' agree with it ({usual:.2f} or more)",
        )
        for member, cosine in cosines.items()
        if usual >= AGREEMENT_MIN and cosine < -OPPOSED_SHARE * usual
    }


class Finding(NamedTuple):
    """A member's strikes so far. `clean` is the checkpoint before the first of them."""

    strikes: int
    clean: int
    evidence: str


def with_results(
    findings: Mapping[bytes, Finding], tested: Iterable[bytes], results: Results, height: int
) -> dict[bytes, Finding]:
    """Return the findings of one test after a further checkpoint. A harmless result clears them."""
    cleared = {*tested} - results.keys()
    after = {member: each for member, each in findings.items() if member not in cleared}
    for member, result in results.items():
        if result.strikes:
            strikes, clean, _ = findings.get(member, Finding(0, height - 1, ""))
            after[member] = Finding(strikes + result.strikes, clean, result.evidence)
    return after
