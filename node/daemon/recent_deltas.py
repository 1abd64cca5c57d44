"""The newest small deltas in memory. Each is read again for a neighbour and twice for its cut."""

from shoal.gossip.delta import Delta, DeltaKey, DeltaReference

RECENT_BYTES = 6 << 20
# A delta counts with this much more than its frame, for its header and its objects.
ENTRY_BYTES = 1 << 10
# Larger ones would displace each other before they are needed.
LARGEST_BYTES = RECENT_BYTES // 32


class RecentDeltas:
    """A cache in front of the database; the oldest entry is dropped first."""

    def __init__(self) -> None:
        self._deltas: dict[DeltaKey, Delta] = {}
        self._bytes = 0

    def add(self, delta: Delta) -> None:
        """Remember a delta that has been stored."""
        if len(delta.frame) > LARGEST_BYTES or delta.header.key in self._deltas:
            return
        self._deltas[delta.header.key] = delta
        self._bytes += len(delta.frame) + ENTRY_BYTES
        while self._bytes > RECENT_BYTES:
            oldest = self._deltas.pop(next(iter(self._deltas)))
            self._bytes -= len(oldest.frame) + ENTRY_BYTES

    def get(self, reference: DeltaReference) -> Delta | None:
        """Return a delta, or None. An empty id matches any delta with that number."""
        delta = self._deltas.get(reference.key)
        return delta if delta and reference.delta_id in (b"", delta.header.id) else None
