"""Where a node's training loss is going. Pure."""

from collections import deque
from math import isfinite
from statistics import fmean
from typing import NamedTuple

WINDOW_S = 600.0
# However slow and however fast rounds are.
FEWEST, MOST = 4, 4096


class Trend(NamedTuple):
    """Mean losses of the last and the first quarter of so many seconds."""

    now: float
    earlier: float
    seconds: float


class RecentLosses:
    """The rounds of the last WINDOW_S."""

    def __init__(self) -> None:
        self._rounds: deque[tuple[float, float]] = deque(maxlen=MOST)

    def add(self, now: float, loss: float) -> None:
        """Note a round that has just ended."""
        if isfinite(loss):
            self._rounds.append((now, loss))
        while len(self._rounds) > FEWEST and self._rounds[0][0] < now - WINDOW_S:
            self._rounds.popleft()

    def trend(self) -> Trend | None:
        """None while there are too few."""
        if len(self._rounds) < FEWEST:
            return None
        times, losses = zip(*self._rounds, strict=True)
        quarter = len(losses) // 4
        return Trend(fmean(losses[-quarter:]), fmean(losses[:quarter]), times[-1] - times[0])
