"""Durations of the stages of a cut on this node.

    propose    build the candidate                       (the proposer)
    check      recompute another node's candidate        (the other validators)
    attest     until a quorum has attested it            (the proposer)
    order      until the operation is committed
    commit     until the anchor is rebuilt and on disk

Members that do not vote only have the last stage.
"""

import time

from shoal.node.telemetry.run_events import Stage, Stages

# Heights that are decided but not rebuilt yet; a node further behind fetches the newest one.
HEIGHTS_MAX = 64


class CutTimes:
    """The stages of heights in progress."""

    def __init__(self) -> None:
        self._stages: dict[int, Stages] = {}
        self._last: dict[int, float] = {}

    def ended(self, height: int, name: str, seconds: float | None = None) -> None:
        """Record a stage; without seconds it began when the previous one ended, if there is one."""
        now, last = time.perf_counter(), self._last.get(height)
        if seconds is None and last is not None:
            seconds = now - last
        if seconds is not None:
            self._of(height).add(name, seconds)
        self._last[height] = now

    def take(self, height: int) -> list[Stage]:
        """Return the stages of a finished height; drops it and all lower ones."""
        done = self._of(height).done
        self._forget(height)
        return done

    def _of(self, height: int) -> Stages:
        self._forget(height - HEIGHTS_MAX)
        return self._stages.setdefault(height, Stages())

    def _forget(self, upto: int) -> None:
        for known in (self._stages, self._last):
            for height in [height for height in known if height <= upto]:
                del known[height]
