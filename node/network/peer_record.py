"""A node's record of another member, with or without a link."""

import math
from dataclasses import dataclass, field

from shoal.node.common.downloads import REPORT_S
from shoal.node.network.pace import PIECE_BYTES_MIN, Pace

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
    # The pace of downloads from it.
    pace: Pace = field(default_factory=Pace)
    # What it receives from this node in about a second, according to its last request.
    takes_bytes: int = PIECE_BYTES_MIN
    # In event loop time, when it last said that its downloads are slow.
    receiving_at: float = -math.inf
    last_error: str = ""
    committed_height: int = 0
    # In event loop time. Until then, others store its share of the archive
    # (replication/handover.py).
    leaving_until: float = 0.0

    def is_receiving(self, now: float) -> bool:
        """Whether it is in the middle of a slow download."""
        return now < self.receiving_at + 2 * REPORT_S

    def slowed_down(self) -> None:
        """Its link has stalled or ended, so earlier speeds no longer count."""
        self.pace, self.takes_bytes = Pace(), PIECE_BYTES_MIN

    def leaves_soon(self, now: float) -> None:
        """The member has announced that it will leave."""
        self.leaving_until = now + LEAVING_S
