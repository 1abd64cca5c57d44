"""Keep a member from using up a finite run while others are still in their first epoch.

The first epoch fills the activation cache, and later steps can be more than ten times as fast. A
member with little data gets there first. It would then take most of the run's steps, at the highest
learning rates, and the run could end before larger members had read their data once.

So a member that is ahead of one in its first epoch keeps the speed of its own first epoch. It never
becomes slower than that, which bounds what a slow or Byzantine member can cost, and leaves a member
without a cache unaffected.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

# A member may be this many of its rounds ahead. One round runs while the next is queued.
LEAD_ROUNDS = 2
# A member counts as absent after this long without a delta, or this many slow rounds if that is
# longer. The time also covers loading a model.
ABSENT_S, ABSENT_ROUNDS = 60.0, 3


@dataclass(slots=True)
class _Peer:
    """`lead` is how many tokens this node is ahead of it."""

    heard_s: float
    lead: int = 0


class FirstEpoch:
    """One node's view. Times are in seconds on a clock that never goes back."""

    def __init__(self, me: bytes) -> None:
        self._me = me
        self._shards: Mapping[bytes, int] = {}
        self._read = Counter[bytes]()
        self._peers: dict[bytes, _Peer] = {}
        # This node's seconds per token in the fastest round of its first epoch.
        self._token_s = math.inf
        self._ordered_s, self._ordered_tokens = 0.0, 0

    def set_members(self, shards: Mapping[bytes, int], now_s: float) -> None:
        """Take the size of each current member's data, in tokens."""
        self._shards = shards
        self._peers = {
            member: self._peers.get(member) or _Peer(now_s)
            for member, size in shards.items()
            if member != self._me and self._read[member] < size
        }

    def ordered(self, tokens: int, now_s: float) -> None:
        """Record that this node has queued a round."""
        self._ordered_s, self._ordered_tokens = now_s, tokens
        for peer in self._peers.values():
            # A member that returns after an absence does not have to make up for it.
            peer.lead = min(peer.lead + tokens, (LEAD_ROUNDS + 1) * tokens)

    def finished(self, tokens: int, seconds: float) -> None:
        """Record a round of this node."""
        read = self._read[self._me]
        self._read[self._me] += tokens
        if not read or read + tokens <= self._shards.get(self._me, 0):
            self._token_s = min(self._token_s, seconds / max(1, tokens))

    def heard(self, member: bytes, tokens: int, now_s: float) -> None:
        """Record another member's delta."""
        if (peer := self._peers.get(member)) is not None:
            self._read[member] += tokens
            peer.heard_s, peer.lead = now_s, max(0, peer.lead - tokens)

    def wait_s(self, now_s: float) -> float:
        """Return the longest time to wait before the next round. A delta may end it sooner."""
        if self._token_s == math.inf or self._read[self._me] < self._shards.get(self._me, 0):
            return 0.0
        round_s = self._token_s * self._ordered_tokens
        is_ahead = any(
            peer.lead >= LEAD_ROUNDS * self._ordered_tokens
            and now_s - peer.heard_s < max(ABSENT_S, ABSENT_ROUNDS * round_s)
            for peer in self._peers.values()
        )
        return max(0.0, self._ordered_s + round_s - now_s) if is_ahead else 0.0
