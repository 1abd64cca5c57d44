"""How far one member's weight and words may exceed the others' in a sliced round.

The reference is the *ordinary* value: the largest that is left without those of the f members that
may be dishonest. So they cannot raise it above an honest member's. A sum that exceeds a limit is
discarded. That proves no bad intent, so an honest member then reduces its weight or its update.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.aggregation.weighting.screening import ordinary
from shoal.compression.dense import WEIGHT_MAX

# A weight may have this many bits more than the ordinary one, so 256 times that is always allowed.
WEIGHT_BITS = 8
# An update may be this many times as long, or as many as its larger weight explains.
LENGTH_FACTOR = 32
# A member that has exceeded the limit of the length aims this far below it.
MARGIN = 4


class Size(NamedTuple):
    """The bit length of a member's weight, and the norm of its sketch."""

    weight_bits: int
    norm: int


class Limits(NamedTuple):
    """The most bits of a weight, and the share of its allowed length that each update has."""

    weight_bits: int = WEIGHT_MAX.bit_length()
    usage: Mapping[bytes, float] = {}
    exceeded: frozenset[bytes] = frozenset()

    @classmethod
    def of(cls, sizes: Mapping[bytes, Size]) -> Limits:
        """Compare the members. Too few with examples show nothing ordinary."""
        if len(known := [each for each in sizes.values() if each.weight_bits]) < MEMBERS_MIN:
            return cls()
        bits, norm = (int(ordinary(each, len(sizes))) for each in zip(*known, strict=True))
        usage = {}
        for member, each in sizes.items():
            # With more data, a member may also take more steps. Bit lengths hide a factor of two.
            ratio = 1 << min(max(0, each.weight_bits - bits), WEIGHT_BITS)
            usage[member] = each.norm / (norm * ratio * max(LENGTH_FACTOR, 4 * ratio) or math.inf)
        heavy = {member for member, each in sizes.items() if each.weight_bits > bits + WEIGHT_BITS}
        long = {member for member, each in usage.items() if each > 1}
        return cls(bits + WEIGHT_BITS, usage, frozenset(heavy | long))

    def shared(self, one: bytes, other: bytes) -> Limits:
        """Let another member answer for the same words as `one`."""
        usage = {**self.usage, other: self.usage[one]} if self.usage else {}
        return self._replace(
            usage=usage, exceeded=self.exceeded | ({other} if one in self.exceeded else set())
        )

    def excesses(self) -> dict[bytes, float]:
        """Return the members that exceed a limit, with their updates' lengths beside the usual."""
        return {n: LENGTH_FACTOR * each for n, each in self.usage.items() if n in self.exceeded}


class Restraint(NamedTuple):
    """The largest weight that a member uses, and the share of its update that it sends."""

    weight: int = WEIGHT_MAX
    kept: float = 1.0

    def after(self, limits: Limits, me: bytes) -> Restraint:
        """Follow the limits of a round, if this member has exceeded one or is still restrained."""
        if me not in limits.usage or (me not in limits.exceeded and self == Restraint()):
            return self
        weight, usage = min(WEIGHT_MAX, 1 << limits.weight_bits - 1), limits.usage[me]
        if usage > 1 or self.kept < 1:
            return Restraint(weight, min(1.0, self.kept / (MARGIN * usage or 1.0)))
        return Restraint(weight)
