"""Keeps the members of a mesh with `privacy.full_batch` at the same step. No I/O.

Each member can take only a fixed number of steps, and the model forgets the labels of one that has
spent them while the others still train. A member therefore waits for all that have taken fewer,
including those that joined later. The one with the fewest never waits, so there is no deadlock.
"""

from collections import defaultdict
from collections.abc import Collection, Container

from shoal.aggregation.weighting.lead import Wait
from shoal.node.settings.node_settings import TrainSettings

# A privacy budget cannot be spent again, so the default limits are this many times the usual ones.
PATIENCE = 10


def limit_s(train: TrainSettings, name: str) -> float:
    """Return the limit for waiting that has this name under [train]."""
    return float(getattr(train, name)) * (1 if name in train.model_fields_set else PATIENCE)


class Lockstep:
    """The limits apply to the total wait for each member, which bounds a Byzantine one's cost."""

    def __init__(self, train: TrainSettings) -> None:
        self._slow_s = defaultdict[bytes, float](lambda: limit_s(train, "slow_wait_s"))
        self._offline_s = defaultdict[bytes, float](lambda: limit_s(train, "offline_wait_s"))
        self._asked_s, self._awaited = 0.0, tuple[bytes, ...]()

    def wait(self, behind: Collection[bytes], offline: Container[bytes], now_s: float) -> Wait:
        """Return what to wait for. Call this repeatedly, until there is nothing."""

        def left_s(member: bytes) -> dict[bytes, float]:
            return self._offline_s if member in offline else self._slow_s

        for member in self._awaited:
            left_s(member)[member] -= now_s - self._asked_s
        awaited = {each: seconds for each in behind if (seconds := left_s(each)[each]) > 0}
        self._asked_s, self._awaited = now_s, tuple(awaited)
        skipped = tuple(each for each in behind if each not in awaited)
        return Wait(min(awaited.values(), default=0.0), self._awaited, skipped)
