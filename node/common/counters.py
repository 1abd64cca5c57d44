"""A node's counters for `shoal status`. Plain numbers without locks, for one event loop."""

import asyncio
import time
from collections import Counter, deque
from dataclasses import dataclass, field

from shoal.node.common.downloads import Downloads


@dataclass(slots=True)
class Meters:
    """Counters by kind and by reason."""

    started: float = field(default_factory=time.monotonic)
    sent_bytes: Counter[str] = field(default_factory=Counter)
    received_bytes: Counter[str] = field(default_factory=Counter)
    rejected: Counter[str] = field(default_factory=Counter)
    # Chunks and delta logs of checkpoints: served, fetched, repaired; checkpoints dropped.
    pieces: Counter[str] = field(default_factory=Counter)
    downloads: Downloads = field(default_factory=Downloads)

    def uptime_seconds(self) -> float:
        """Return how long this node has been running."""
        return time.monotonic() - self.started


class LoopLag:
    """Delay of the event loop's timers, which shows whether anything blocks it."""

    # Each sample wakes the process, so they are rare. Shorter stalls are seen only by chance.
    INTERVAL_S = 2.0
    WINDOW = 60  # two minutes of samples

    def __init__(self) -> None:
        self._samples_ms: deque[float] = deque(maxlen=self.WINDOW)

    async def run(self) -> None:
        """Sample until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + self.INTERVAL_S
            await asyncio.sleep(self.INTERVAL_S)
            self._samples_ms.append(max(0.0, loop.time() - due) * 1000)

    def quantiles_ms(self) -> tuple[float, float, float]:
        """Return the median, the 99th percentile and the maximum of the last two minutes."""
        if not self._samples_ms:
            return 0.0, 0.0, 0.0
        ordered = sorted(self._samples_ms)
        return (
            ordered[len(ordered) // 2],
            ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)],
            ordered[-1],
        )
