"""A node's record of another member, with or without a link."""

from dataclasses import dataclass

# For LEAVING_S seconds after its farewell, a member does not count as a keeper of pieces.
LEAVING_S = 120.0


@dataclass
class PeerRecord:
    """State of one neighbour; it outlives the links."""

    address: str = ""
    # Its tunnel address (tunnels.py); "" if its own address answers, None if not known.
    tunnel: str | None = None
    join_address: str = ""
    state: str = "unreachable"
    round_trip_ms: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0
    last_error: str = ""
    committed_height: int = 0
    # In event loop time. Until then, others store its share of the archive
    # (replication/handover.py).
    leaving_until: float = 0.0

    def leaves_soon(self, now: float) -> None:
        """The member has announced that it will leave."""
        self.leaving_until = now + LEAVING_S
