"""How far a node is with its downloads of updates and checkpoints. For one event loop."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Downloads are slow once they have lasted this long, and are then reported at this interval.
SLOW_S, REPORT_S = 2.0, 4.0

# Takes the bytes that have arrived so far, and those that are known to follow.
type OnData = Callable[[int, int], object]


class Downloads:
    """Downloads that overlap count together, so that their share does not drop when one ends."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        # All bytes since the node has started.
        self.received_bytes = 0
        # Called from time to time while slow downloads advance.
        self.on_slow: Callable[[], object] = lambda: None
        self._clock = clock
        self._left: dict[object, int] = {}
        self._received_before = 0
        self._began_at = self._report_at = 0.0

    @property
    def share(self) -> float:
        """The share of the current downloads that has arrived, or 0 unless they are slow."""
        received, left = self.received_bytes - self._received_before, sum(self._left.values())
        is_slow = left > 0 and self._clock() - self._began_at >= SLOW_S
        return received / (received + left) if is_slow else 0.0

    @contextmanager
    def one(self, size: int = 0) -> Iterator[OnData]:
        """Count a download, of `size` bytes if that is known. Yields the function to report to."""
        key, counted = object(), 0
        if not self._left:
            self._received_before = self.received_bytes
            self._began_at = self._clock()
            self._report_at = self._began_at + SLOW_S

        def advance(received: int, left: int) -> None:
            nonlocal counted
            self.received_bytes += received - counted
            counted, self._left[key] = received, left
            if (now := self._clock()) >= self._report_at:
                self._report_at = now + REPORT_S
                self.on_slow()

        self._left[key] = size
        try:
            yield advance
        finally:
            del self._left[key]
