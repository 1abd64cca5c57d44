"""What goes wrong when: a list of faults that a seed draws before anything runs.

All faults end by themselves. Several may be active at once, and more than f nodes may be out of
service together: then no commit is expected until enough of them are back. A node has at most
one fault of its process at a time; faults of links add up.

A node that forgets what it has signed (FORGETFUL) never comes back, and a new one takes its place.
That needs commits, so until then nobody else goes away: a mesh that loses more than f voters for
good is over.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

# Seconds between the beginnings of two faults; the larger one is the interval that the run
# guarantees.
GAP_S = (4.0, 9.0)
# How long a killed node stays away and any other fault lasts.
AWAY_S = (0.5, 4.0)
LASTS_S = (2.0, 10.0)
# Long enough to start and to be refused.
STRANGER_S = (9.0, 14.0)

# How long a machine waits for its network: longer than a node needs to start.
LATE_S = (10.0, 20.0)
# By then a new node votes in the place of one that lost the record of its votes; the next one
# forgets so much later.
REPLACED_S = 150.0
REST_S = 60.0

# With a copy another process has the node's key, with a backup an earlier state of it does.
STRANGERS = ("copy", "backup")
# What is on the disk after a crash: the directory as it was before the first start, an older copy
# of it, or a database whose newest writes are gone.
FORGETFUL = ("new-disk", "old-disk", "torn-log")
# What a node must get over after a crash: torn files, empty settings, a network that comes later.
CURABLE = ("torn-files", "torn-settings", "late-network")
# Until they are over, another process has the key of the node, or none.
AWAY = ("kill", "backup", "torn-files", "torn-settings", "late-network")
PROCESS_FAULTS = ("kill", "pause", *STRANGERS, *FORGETFUL, *CURABLE)
# Heavier ones first: how often each is drawn, relative to the others.
WEIGHTS = {
    "kill": 3,
    "pause": 2,
    "partition": 3,
    "one-way": 2,
    "loss": 2,
    "delay": 2,
    "rate": 1,
    "copy": 1,
    "backup": 1,
    "torn-files": 1,
    "torn-settings": 1,
    "late-network": 1,
}
# These take nobody away, and no CPU time that a new node needs to start.
MILD = ("loss", "delay", "rate")
LASTING = {
    "kill": AWAY_S,
    "torn-files": AWAY_S,
    "torn-settings": AWAY_S,
    "late-network": LATE_S,
    **dict.fromkeys(STRANGERS, STRANGER_S),
}
LOSS = (0.1, 0.3)
DELAY_S = (0.02, 0.3)
RATE_BYTES_S = (30_000.0, 125_000.0)

# A link has a direction: from one node's index to another's.
Pair = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault: `nodes` for those of processes, `pairs` for everything that links suffer."""

    kind: str
    at_s: float
    lasts_s: float
    nodes: tuple[int, ...] = ()
    pairs: tuple[Pair, ...] = ()
    # Share of packets lost, seconds of delay, or bytes per second; 0 where it means nothing.
    amount: float = 0.0

    @property
    def ends_s(self) -> float:
        return self.at_s + self.lasts_s

    def __str__(self) -> str:
        where = ",".join(f"node{index}" for index in self.nodes) or " ".join(
            f"{source}>{target}" for source, target in self.pairs
        )
        amount = f" {self.amount:.3g}" if self.amount else ""
        return f"{self.at_s:6.1f} s {self.kind}{amount} for {self.lasts_s:.1f} s: {where}"


def draw_schedule(
    seed: int, *, nodes: int, seconds: float, kinds: Sequence[str], replaced_s: float = REPLACED_S
) -> list[Fault]:
    """The faults of a run in order of their beginnings; the last one ends within `seconds`.

    replaced_s: how long it takes at most until a new node votes in the place of another.
    """
    chance = random.Random(f"chaos/{seed}/{nodes}/{seconds}/{','.join(sorted(kinds))}")
    forgetful = [kind for kind in FORGETFUL if kind in kinds]
    usual = sorted(set(kinds) - set(FORGETFUL))
    faults: list[Fault] = []
    at_s = 0.0
    while True:
        at_s += chance.uniform(*GAP_S)
        forget = [fault for fault in faults if fault.kind in FORGETFUL]
        rested = all(fault.ends_s + REST_S < at_s for fault in forget)
        free = _free(at_s, nodes, faults)
        if forgetful and free and rested and at_s + replaced_s <= seconds:
            kind = forgetful[len(forget) % len(forgetful)]
            fault = Fault(kind, at_s, replaced_s, nodes=(chance.choice(free),))
        else:
            missing = any(at_s < fault.ends_s for fault in forget)
            possible = [kind for kind in usual if kind in MILD or not missing]
            fault = _draw_fault(chance, at_s, nodes, faults, possible)
        if fault.ends_s > seconds:
            return faults
        faults.append(fault)


def _free(at_s: float, nodes: int, earlier: list[Fault]) -> list[int]:
    """The nodes whose processes suffer nothing; a restart takes a while, and who came back a moment
    ago is left alone."""
    busy = {n for f in earlier if at_s < f.ends_s + AWAY_S[1] for n in f.nodes}
    return [node for node in range(nodes) if node not in busy]


def _races_with_copy(kind: str, at_s: float, earlier: list[Fault]) -> bool:
    """Whether a node would restart while a copy of another one runs.

    It accepts the process that reaches it first, and if that is the copy, the original has to stop.
    """
    if kind == "copy":
        return any(each.kind in AWAY and at_s < each.ends_s + AWAY_S[1] for each in earlier)
    return kind in AWAY and any(each.kind == "copy" and at_s < each.ends_s for each in earlier)


def _draw_fault(
    chance: random.Random, at_s: float, nodes: int, earlier: list[Fault], kinds: list[str]
) -> Fault:
    # Each kind once before any comes again.
    new = sorted(set(kinds) - {fault.kind for fault in earlier}) or kinds
    (kind,) = chance.choices(new, [WEIGHTS[kind] for kind in new])
    lasts_s = chance.uniform(*LASTING.get(kind, LASTS_S))
    if kind in PROCESS_FAULTS:
        if not _races_with_copy(kind, at_s, earlier) and (free := _free(at_s, nodes, earlier)):
            # Now and then the whole quorum goes at once.
            count = min(len(free), 1 if kind in STRANGERS else chance.choice((1, 1, 1, 2)))
            chosen = tuple(sorted(chance.sample(free, count)))
            return Fault(kind, at_s, lasts_s, nodes=chosen)
        kind = chance.choice([kind for kind in kinds if kind not in PROCESS_FAULTS])
        lasts_s = chance.uniform(*LASTS_S)
    return Fault(
        kind,
        at_s,
        lasts_s,
        pairs=_draw_pairs(chance, kind, nodes),
        amount=_draw_amount(chance, kind),
    )


def _draw_pairs(chance: random.Random, kind: str, nodes: int) -> tuple[Pair, ...]:
    everybody = range(nodes)
    if kind == "partition":
        side = set(chance.sample(everybody, chance.randint(1, max(1, nodes // 2))))
        crossing = [(a, b) for a in everybody for b in everybody if (a in side) != (b in side)]
        return tuple(crossing)
    victim = chance.choice(everybody)
    others = [node for node in everybody if node != victim]
    if kind == "one-way":
        # Either nobody hears the victim or the victim hears nobody.
        deaf = chance.random() < 0.5
        return tuple((other, victim) if deaf else (victim, other) for other in others)
    if kind == "rate":
        return tuple((victim, other) for other in others)
    return tuple(pair for other in others for pair in ((victim, other), (other, victim)))


def _draw_amount(chance: random.Random, kind: str) -> float:
    bounds = {"loss": LOSS, "delay": DELAY_S, "rate": RATE_BYTES_S}.get(kind)
    return chance.uniform(*bounds) if bounds else 0.0


def longest_gap_s(faults: Sequence[Fault]) -> float:
    """The longest time between the beginnings of two faults."""
    return max((later.at_s - sooner.at_s for sooner, later in pairwise(faults)), default=0.0)
