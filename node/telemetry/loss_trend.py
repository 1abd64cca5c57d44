"""The trend of a node's training loss. Pure."""

from collections import deque
from math import isfinite
from statistics import fmean
from typing import NamedTuple

WINDOW_S = 600.0
# Bounds on the number of rounds in the window, whatever their duration.
FEWEST, MOST = 4, 4096


class Trend(NamedTuple):
    """The mean losses in the last and the first quarter of a window of `seconds`."""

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
        """Return the trend, or None while there are too few rounds."""
        if len(self._rounds) < FEWEST:
            return None
        times, losses = zip(*self._rounds, strict=True)
        quarter = len(losses) // 4
        return Trend(fmean(losses[-quarter:]), fmean(losses[:quarter]), times[-1] - times[0])
