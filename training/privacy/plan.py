"""How to spend a budget so that something is learned: steps, lots and the learning rate. Pure.

In T steps that draw each record with the probability q, k records with a common pattern push the
weights k q T clip lengths its way, while the noise s of m members pushes them s sqrt(m T) in every
direction. The ratio of both says what can be learned. It grows with q, ever more slowly, and hardly
with T: so steps are few, and lots as large as there is time for.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from shoal.training.errors import TrainingError
from shoal.training.privacy.budget import noise_for, require_records
from shoal.training.privacy.privacy import Privacy, coarse

# The steps for a member with up to so many records; with more they grow as the root of that.
STEPS, RECORDS = 40, 1024
# Of a run: members should hear of each other often, as most of each one's way is noise.
ROUNDS, ROUND_STEPS_MAX = 20, 10
# How often a record is drawn: the most that take no more than so many seconds, or else the fewest.
PASSES, SECONDS = (4, 8, 16), 240
# The ratio of signal to noise from which a pattern can be learned: a rule of thumb.
LEARNED_FROM = 60
# The learning rate of adapters as a multiple of the usual one.
RATE_TIMES = 3


class Spending(NamedTuple):
    """A promise with its steps and lots, and what follows from them.

    records: of all members, rounded; pattern: how many of them must share what is learned."""

    privacy: Privacy
    records: int
    pattern: int

    @property
    def round_steps(self) -> int:
        """The steps of a round."""
        return min(max(1, self.privacy.steps // ROUNDS), ROUND_STEPS_MAX)

    @property
    def rate_times(self) -> float:
        """The learning rate of adapters as a multiple of the usual one: noise adds up as the root
        of the steps, so that it leads equally far in every run."""
        return RATE_TIMES * min(1.0, math.sqrt(STEPS / self.privacy.steps))

    @property
    def teaches(self) -> bool:
        """Whether at least what all records share can be learned."""
        return self.pattern <= self.records

    @property
    def gain(self) -> str:
        """What to expect, as a sentence."""
        given = f"about {self.records:,} records, epsilon {self.privacy.epsilon:g}"
        if self.teaches:
            return f"{given}: at best patterns that {self.pattern:,} or more share, no single facts"
        return f"{given}: too few to learn anything, which takes {self.pattern:,} that are alike"


def is_planned(said: Collection[str]) -> bool:
    """Whether a founder who has named these settings has a plan of their own."""
    return "lot" in said or "steps" in said


def plan_spending(
    privacy: Privacy, said: Collection[str], counts: Sequence[int], record_s: float
) -> Spending:
    """Choose the settings that the founder has not `said`; raises TrainingError.

    counts: the records of each member, which enter as others are told them. record_s: how long the
    gradient of one takes."""
    told = [*map(coarse, counts)]
    fewest = min(told)
    if "delta" not in said:
        below = float(f"1e-{len(str(max(told)))}")
        privacy = replace(privacy, delta=min(privacy.delta, below))
    if "steps" not in said:
        steps = STEPS * math.sqrt(max(1, fewest / RECORDS))
        privacy = replace(privacy, steps=ROUNDS * int(steps / ROUNDS))
    if "lot" not in said:
        passes = max((n for n in PASSES if n * fewest * record_s <= SECONDS), default=PASSES[0])
        lot = min(passes * fewest // privacy.steps, fewest // 2)
        privacy = replace(privacy, lot=max(1, lot))
    for count in counts:
        require_records(privacy, count)
    rate = privacy.lot / fewest
    of_record = rate * math.sqrt(privacy.steps / len(told)) / noise_for(privacy, rate)
    found = Spending(privacy, sum(told), int(float(f"{LEARNED_FROM / of_record:.2g}")))
    if not found.teaches and not is_planned(said):
        raise TrainingError(
            f"{found.gain}; add records or members, or raise privacy.epsilon. If more members "
            "will join, set privacy.lot and privacy.steps yourself"
        )
    return found
