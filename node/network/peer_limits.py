"""Rate limits per peer, and the consequences of invalid messages. Pure: no clock.

Every peer has a budget per kind of message, and one of bytes. A peer over its budget is read more
slowly: its frames wait in its own stream, whose flow control then stops it, without delaying
others. Honest peers stay far below: at 300 operations per second a validator sends 900 messages.

A message that no honest peer could send, whatever its view of the mesh, is a strike. Strikes expire
one by one; too many at once end the peer's links and refuse new ones for a cool-off period, which
doubles each time.
"""

from dataclasses import dataclass, field

from shoal.gossip.liveness.messages import Message
from shoal.node.common.errors import PeerError
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.network.link_messages import (
    Announced,
    ConsensusMessages,
    DeltasSent,
    DeltasWanted,
    LinkMessage,
    SummaryMessage,
)

# Per peer: rate per second, and burst.
BYTES = (16 << 20, 32 << 20)
MESSAGES: dict[str, tuple[float, float]] = {
    "consensus": (1000, 8192),
    "announce": (2000, 8192),
    "wanted": (400, 1024),
    "sent": (2000, 8192),
    "summary": (4, 32),
    # Probes, relays and rumours of a peer: about ten per second, a hundred when many members fail.
    "liveness": (200, 800),
    "other": (20, 100),
}
STRIKES_MAX = 8
STRIKE_FORGIVEN_S = 10.0
COOL_OFF_S = (30.0, 600.0)
# After REFORMED_S seconds without another cool-off, the next one is short again.
REFORMED_S = 3600.0
PEERS_MAX = 2048
# Invalid in any state of the receiver. Excludes what another epoch or height may explain, and what
# a relay cannot check before passing it on.
INEXCUSABLE = frozenset(
    {
        "bad-flag",
        "bad-frame-hash",
        "bad-header",
        "bad-signature",
        "malformed-message",
        "oversized",
        "too-large",
        "too-many",
        "too-many-fields",
        "trailing-bytes",
        "truncated",
        "unknown-field",
        "unknown-message",
        "wrong-delta",
        "wrong-size",
    }
)


@dataclass(slots=True)
class _Record:
    """strikes: as of `struck_at`; cut_offs: number of cool-offs."""

    bytes: TokenBucket = field(default_factory=lambda: TokenBucket(BYTES[0], burst=BYTES[1]))
    messages: dict[str, TokenBucket] = field(default_factory=dict)
    strikes: float = 0.0
    struck_at: float = 0.0
    cut_offs: int = 0
    cool_at: float = 0.0


class PeerLimits:
    """The budgets and records of all peers; `now` is in seconds and never decreases."""

    def __init__(self) -> None:
        self._records: dict[bytes, _Record] = {}

    def spend(self, peer: bytes, message: LinkMessage, size: int, now: float) -> float:
        """Charge a frame of `size` bytes; returns for how many seconds to stop reading from the
        peer.

        Raises PeerError("cooling-off") if the peer should have no link at all.
        """
        self.require_welcome(peer, now)
        record = self._record(peer)
        kind, count = _cost(message)
        bucket = record.messages.get(kind)
        if bucket is None:
            per_s, burst = MESSAGES[kind]
            bucket = record.messages[kind] = TokenBucket(per_s, burst=burst)
        return max(bucket.take(count, now), record.bytes.take(size, now))

    def strike(self, peer: bytes, reason: str, now: float) -> bool:
        """Count an invalid message; True if that was one too many and the peer's links must end."""
        if reason not in INEXCUSABLE:
            return False
        record = self._record(peer)
        forgiven = (now - record.struck_at) / STRIKE_FORGIVEN_S
        record.strikes = max(0.0, record.strikes - forgiven) + 1
        record.struck_at = now
        # Strikes expire gradually, so eight in a row add up to slightly less than eight.
        if record.strikes <= STRIKES_MAX - 1:
            return False
        if now - record.cool_at > REFORMED_S:
            record.cut_offs = 0
        record.cool_at = now + min(COOL_OFF_S[0] * 2**record.cut_offs, COOL_OFF_S[1])
        record.cut_offs += 1
        record.strikes = 0.0
        return True

    def require_welcome(self, peer: bytes, now: float) -> None:
        """Raise PeerError("cooling-off") during the peer's cool-off."""
        record = self._records.get(peer)
        if record is not None and now < record.cool_at:
            raise PeerError(
                "cooling-off",
                "the peer sent too many invalid messages and is blocked for another "
                f"{record.cool_at - now:.0f} s",
            )

    def _record(self, peer: bytes) -> _Record:
        record = self._records.get(peer)
        if record is None:
            record = self._records[peer] = _Record()
            if len(self._records) > PEERS_MAX:
                del self._records[next(iter(self._records))]
        return record


def _cost(message: LinkMessage) -> tuple[str, int]:
    """Return the budget that a message is charged to, and the amount."""
    match message:
        case ConsensusMessages(messages):
            return "consensus", len(messages)
        case Announced(deltas):
            return "announce", max(1, len(deltas))
        case DeltasWanted(deltas):
            return "wanted", max(1, len(deltas))
        case DeltasSent(sent):
            return "sent", max(1, len(sent))
        case SummaryMessage():
            return "summary", 1
        case Message():
            return "liveness", 1
        case _:
            return "other", 1
