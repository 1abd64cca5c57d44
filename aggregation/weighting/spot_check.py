"""Spot checks: after each cut, every node tests on its own data whether one member's deltas do
harm.

Let a cut change the model from A to B, and let c be the part that a member's deltas added. With
full trust it would have been C = c / trust, which is what counts here: a member whose trust
(contribution_trust.py) has fallen to a tenth does little harm, but is still Byzantine. Every node
draws the same member and measures, on held-out batches,

    among the others    d = loss(B - c + C) - loss(B - c)
    alone               d = loss(A + C) - loss(A)

comparing both models on the same batches, so that only the member makes a difference. It is harmful
if the mean of d exceeds HARM_FLOOR and five of its standard errors in both tests. One test is not
enough: if all members together overshoot, the model is better without any one of them, and if steps
are noisy, each one alone may make the model worse although their sum improves it. The verdict also
requires that the others, B - c, improved A: if the whole mesh diverges, nobody is to blame
(docs/adr/0027).

Two harmful verdicts among this node's last 64 checks, with no harmless one between them, make an
objection. It takes effect only together with those of a quorum (consensus/ledger/changes.py).

Source: after the LossScore of Gauntlet, the validator of the templar project.
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.gossip.terms import FULL_PERMILLE

STANDARD_ERRORS = 5
# In units of the loss (nats per token for text). Less harm than this does not justify an
# objection.
HARM_FLOOR = 0.005
# With fewer batches the standard error is unreliable.
BATCHES_MIN = 4
STRIKES_OUT = 2
STRIKES_KEPT_CHECKS = 64
STEP_MAX = 2**31 - 1


def draw(digest: bytes, height: int, trust: Mapping[bytes, int]) -> bytes:
    """The member that all nodes check after a cut.

    digest: of the committed record, which nobody can know before all its deltas are made; trust:
    in permille, of each member with deltas in the cut, at least one. Even heights draw among the
    members without full trust, if there are any, and odd heights among all, so that suspects are
    checked more often but nobody is exempt.
    """
    suspects = [member for member, permille in trust.items() if permille < FULL_PERMILLE]
    candidates = sorted(suspects if suspects and height % 2 == 0 else trust)
    number = hashlib.sha256(b"SHOAL-SPOT-CHECK\x01" + digest).digest()
    return candidates[int.from_bytes(number, "big") % len(candidates)]


def at_full_trust(increments: NDArray[np.int32], trust_permille: int) -> NDArray[np.int32]:
    """A delta's increments as they would be if its sender had full trust: int32."""
    exact = np.rint(increments * (FULL_PERMILLE / trust_permille))
    steps: NDArray[np.int32] = np.clip(exact, -STEP_MAX, STEP_MAX).astype(np.int32)
    return steps


class Comparison(NamedTuple):
    """The harm of a member's deltas on one node's data.

    nats: the mean of d over the batches; error: its standard error. They are infinity and 0 if the
    loss with the deltas is not finite.
    """

    nats: float
    error: float

    @property
    def is_harmful(self) -> bool:
        return self.nats > max(HARM_FLOOR, STANDARD_ERRORS * self.error)


HARMLESS = Comparison(0.0, 0.0)


def compare(with_member: Sequence[float], without: Sequence[float]) -> Comparison | None:
    """Compare the losses of both models, batch by batch; None if they allow no verdict."""
    assert len(with_member) == len(without), "both losses must be measured on the same batches"
    if len(without) < BATCHES_MIN or not all(map(math.isfinite, without)):
        return None
    if not all(map(math.isfinite, with_member)):
        return Comparison(math.inf, 0.0)
    differences = [one - other for one, other in zip(with_member, without, strict=True)]
    return Comparison(fmean(differences), stdev(differences) / math.sqrt(len(differences)))


def others_progressed(before: Sequence[float], without: Sequence[float]) -> bool:
    """Whether the other members of a cut improved the model; losses batch by batch."""
    return fmean(without) < fmean(before)


class Strikes:
    """One node's harmful verdicts of its last STRIKES_KEPT_CHECKS checks."""

    def __init__(self) -> None:
        self._checks = 0
        # The checks at which each member was found harmful since its last harmless verdict.
        self._struck: dict[bytes, tuple[int, ...]] = {}

    def judge(self, member: bytes, *, harmful: bool) -> None:
        """Record a verdict; a harmless one clears the member's strikes."""
        self._checks += 1
        struck = self._struck.pop(member, ())
        if harmful:
            self._struck[member] = (*struck, self._checks)[-STRIKES_OUT:]
        oldest = self._checks - STRIKES_KEPT_CHECKS
        kept = {who: tuple(c for c in checks if c > oldest) for who, checks in self._struck.items()}
        self._struck = {who: checks for who, checks in kept.items() if checks}

    def of(self, member: bytes) -> int:
        """The member's strikes, from 0 to 2."""
        return len(self._struck.get(member, ()))

    def objected(self) -> tuple[bytes, ...]:
        """The members that this node objects to."""
        return tuple(who for who, checks in self._struck.items() if len(checks) == STRIKES_OUT)
