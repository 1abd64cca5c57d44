"""What a seed makes of a schedule: each kind of fault is switched on or off, and has a strength."""

import random
from dataclasses import dataclass

# What one member does beyond crashing: its disk loses the newest writes; it signs two deltas with
# one number; its memory flips a bit; it never comes back.
ODD = ("forgets", "equivocates", "miscounts", "dies")


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Rates are per second of the whole mesh, but for `loss` of a message and `crashes` at an
    effect. Times are the longest, in seconds."""

    seed: int
    founders: int
    masked: bool
    chaos_s: float
    round_s: float
    loss: float
    delay_s: float
    disk_s: float
    work_s: float
    drift: float
    crashes: float
    away_s: float
    torn: bool
    power_cuts: float
    partitions: float
    sleeps: float
    joins: bool
    leaves: bool
    odd: str


def draw_plan(seed):
    chance = random.Random(f"members {seed}")

    def sometimes(most):
        return chance.uniform(0, most) if chance.random() < 0.5 else 0.0

    masked = chance.random() < 0.25
    founders = chance.choice((3, 4, 4, 5) if masked else (1, 2, 3, 4, 4, 4, 4, 5))
    odd = chance.choice(("", "", *(("dies",) if masked else ODD))) if founders > 3 else ""
    return Plan(
        seed=seed,
        founders=founders,
        masked=masked,
        chaos_s=chance.choice((5, 10, 10, 25)),
        round_s=chance.choice((1.0, 2.0)),
        loss=sometimes(0.2),
        delay_s=0.02 + sometimes(0.2),
        disk_s=0.005 + sometimes(0.05),
        work_s=0.005 + sometimes(0.05),
        drift=sometimes(0.3),
        crashes=sometimes(0.004),
        away_s=chance.choice((1, 4, 20)),
        torn=chance.random() < 0.5,
        power_cuts=sometimes(0.1),
        partitions=sometimes(0.3),
        sleeps=sometimes(0.3),
        joins=chance.random() < 0.3,
        leaves=founders > 3 and not odd and chance.random() < 0.5,
        odd=odd,
    )
