"""Lets background tasks sleep until something changes, instead of polling."""

import asyncio
from contextlib import suppress
from weakref import WeakSet

from shoal.gossip.relay.topology import FULL_MESH_MAX


def scaled(seconds: float, members: int) -> float:
    """Return the interval for work whose cost grows with the mesh, so its CPU share does not."""
    return seconds * max(1.0, members / FULL_MESH_MAX)


class Signal:
    """Announces that some state may have changed."""

    def __init__(self) -> None:
        self._events: WeakSet[asyncio.Event] = WeakSet()
        self._value: object = None

    def notify(self) -> None:
        """Wake every `Watch` of this signal."""
        for event in self._events:
            event.set()

    def update(self, value: object) -> None:
        """Notify if `value` differs from that of the previous call."""
        if value != self._value:
            self._value = value
            self.notify()

    def subscribe(self, event: asyncio.Event) -> None:
        """Set `event` at each notification, for as long as it exists."""
        self._events.add(event)


class Watch:
    """One task's subscription to signals. A change during the task's work ends its next wait."""

    def __init__(self, *signals: Signal) -> None:
        self._changed = asyncio.Event()
        for signal in signals:
            signal.subscribe(self._changed)

    async def wait(self, timeout_s: float | None = None, *, settle_s: float = 0.0) -> None:
        """Return after a change since the previous wait, or after `timeout_s` seconds.

        Args:
            settle_s: The delay after a change, during which further changes count as the same one.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        if self._changed.is_set():
            await asyncio.sleep(settle_s)
            self._changed.clear()
