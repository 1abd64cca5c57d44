"""Tells whether members are still in their last round when a run has reached its length. No I/O.

Without this, each of their deltas would get a checkpoint and a full validation of its own.
"""

from collections.abc import Container, Iterable
from typing import NamedTuple

from shoal.gossip.delta import DeltaHeader
from shoal.node.settings.run_length import LAST_QUIET_S

# A delta is no longer expected after this many times the sender's previous interval.
OVERDUE_INTERVALS = 2


class _Arrival(NamedTuple):
    sequence: int
    at: float
    # The seconds since the sender's previous delta; 0 for its first.
    interval_s: float


class Stragglers:
    """The arrival times of each member's newest delta, and the time at which the run ended."""

    def __init__(self) -> None:
        self._newest: dict[bytes, _Arrival] = {}
        self._ended_at: float | None = None

    def observe(self, now: float, pending: Iterable[DeltaHeader], *, has_ended: bool) -> None:
        """Record the pending deltas, each member's in ascending order."""
        for member, sequence in {each.sender: each.sequence for each in pending}.items():
            last = self._newest.get(member, _Arrival(0, now, 0.0))
            if sequence > last.sequence:
                self._newest[member] = _Arrival(sequence, now, now - last.at)
        if not has_ended:
            self._ended_at = None
        elif self._ended_at is None:
            self._ended_at = now

    def are_expected(self, now: float, dead: Container[bytes]) -> bool:
        """Whether a member that began a round before the end may still send its delta."""
        if self._ended_at is None:
            return False
        # A member whose delta came just before the end may have seen the end first.
        began_before = self._ended_at - LAST_QUIET_S
        return any(
            last.at < began_before and now - last.at < OVERDUE_INTERVALS * last.interval_s
            for member, last in self._newest.items()
            if member not in dead
        )
