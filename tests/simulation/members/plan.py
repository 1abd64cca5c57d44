"""What a seed makes of a schedule: each kind of fault is switched on or off, and has a strength."""

import random
from dataclasses import dataclass, replace

from shoal.consensus.quorum import VALIDATORS_MAX
from tests.simulation.members.costs import Costs

# What one member does beyond crashing: its disk loses the newest writes; it signs two deltas with
# one number; its memory flips a bit; it never comes back; it accuses the living.
ODD = ("forgets", "equivocates", "miscounts", "dies", "slanders")
# In exact rounds, it may instead propose unfairly: without an update that it holds; as soon as a
# round has its minimum; without any update.
PROPOSERS = ("omits", "hurries", "empties")
# The seeds from this one on have exact rounds.
EXACT_SEEDS = 1_000_000
# The seeds from this one on have restores and suspensions, under each of the four rules in turn.
RESTORE_SEEDS = 2_000_000
# The seeds from this one on have sliced rounds, every second with liars, every fourth restores.
SLICED_SEEDS = 3_000_000
# The seeds from this one on have the same without secure aggregation.
CLEAR_SLICED_SEEDS = 4_000_000


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Without faults, unless they are named. Rates are per second of the whole mesh, but for `loss`
    and `duplication` of a message and `crashes` at an effect. Times are the longest, in seconds."""

    seed: int
    initial_members: int
    # The first members vote, at most this many.
    validators: int = VALIDATORS_MAX
    # Without costs, work takes no CPU time. With them, all members share this many cores, or each
    # has a core of its own.
    costs: Costs | None = None
    shared_cores: int = 0
    masked: bool = False
    rounds_per_checkpoint: int = 1
    staleness: int = 2
    chaos_s: float = 0.0
    round_s: float = 1.0
    loss: float = 0.0
    duplication: float = 0.0
    least_delay_s: float = 1e-4
    delay_s: float = 0.01
    # Until a link is given up on which nothing arrives.
    silent_s: float = 12.0
    disk_s: float = 0.005
    work_s: float = 0.005
    drift: float = 0.0
    crashes: float = 0.0
    away_s: float = 1.0
    torn: bool = False
    power_cuts: float = 0.0
    partitions: float = 0.0
    broken_lines: float = 0.0
    sleeps: float = 0.0
    joins: bool = False
    leaves: bool = False
    odd: str = ""
    # The name of a strategy makes rounds exact, and the other four apply only then.
    strategy: str = ""
    bits: int = 32
    min_updates: int = 0
    every_site: bool = False
    deadline_s: float = 0.0
    rounds: int = 0
    # Whether exact rounds are sliced, and how many members lie in them (liars.py): always in
    # one way, if that is named.
    sliced: bool = False
    liars: int = 0
    lie: str = ""
    # The tag of a message, and "crashes" or "partitions". That happens to an honest member once
    # another has stored the first such message, and in a later round to one that has stored it.
    ambush: tuple[bytes, str] | None = None
    # The number of restores. The first one expels the member that would otherwise leave.
    restores: int = 0
    # Whether the last initial member is suspended, and whether it is then admitted again.
    suspends: bool = False
    readmits: bool = False

    @property
    def has_oversight(self):
        return bool(self.restores or self.suspends)


def draw_plan(seed):
    if seed >= SLICED_SEEDS:
        plan = _draw_faults(seed, masked=True)
        plan = _with_exact_rounds(plan if seed % 4 else _with_restores(plan))
        if seed % 2 and not plan.leaves:
            members = 7 if seed % 8 == 7 else 4
            plan = replace(plan, initial_members=members, liars=members // 3, odd="", chaos_s=15)
        return replace(plan, sliced=True, masked=seed < CLEAR_SLICED_SEEDS)
    if seed >= RESTORE_SEEDS:
        plan = _with_restores(_draw_faults(seed, masked=bool(seed & 1)))
        return _with_exact_rounds(plan) if seed & 2 else plan
    plan = _draw_faults(seed)
    return _with_exact_rounds(plan) if seed >= EXACT_SEEDS else plan


def _with_restores(plan):
    chance = random.Random(f"restores {plan.seed}")
    suspends = plan.initial_members > 3 and not plan.leaves and chance.random() < 0.6
    return replace(
        plan,
        restores=chance.choice((1, 1, 2)),
        suspends=suspends,
        readmits=suspends and chance.random() < 0.4,
        # A shorter chaos would rarely have a checkpoint to return to.
        chaos_s=max(10, plan.chaos_s),
    )


def _with_exact_rounds(plan):
    chance = random.Random(f"exact {plan.seed}")
    is_unfair = plan.initial_members > 3 and not plan.leaves and chance.random() < 0.4
    return replace(
        plan,
        strategy=chance.choice(("fedavg", "diloco", *(() if plan.masked else ("median",)))),
        bits=32 if plan.masked else chance.choice((32, 32, 16, 8)),
        min_updates=chance.choice((0, 0, 1)),
        deadline_s=chance.choice((0.0, 2.0, 5.0)),
        odd=chance.choice(PROPOSERS) if is_unfair else plan.odd,
        # Exact rounds do not let a mesh choose it.
        staleness=2,
    )


def _draw_faults(seed, masked=None):
    chance = random.Random(f"members {seed}")

    def sometimes(most):
        return chance.uniform(0, most) if chance.random() < 0.5 else 0.0

    masked = chance.random() < 0.25 if masked is None else masked
    initial_members = chance.choice((3, 4, 4, 5) if masked else (1, 2, 3, 4, 4, 4, 4, 5))
    odd = chance.choice(("", "", *(ODD[-2:] if masked else ODD))) if initial_members > 3 else ""
    return Plan(
        seed=seed,
        initial_members=initial_members,
        masked=masked,
        chaos_s=chance.choice((5, 10, 10, 25)),
        round_s=chance.choice((1.0, 2.0)),
        loss=sometimes(0.3),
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
        leaves=initial_members > 3 and not odd and chance.random() < 0.5,
        odd=odd,
        duplication=sometimes(0.3),
        broken_lines=sometimes(0.5),
        silent_s=chance.choice((0.5, 3.0, 12.0)),
        staleness=2 if masked else chance.choice((0, 1, 2, 2, 2, 2)),
    )
