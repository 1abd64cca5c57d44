"""The size of the pieces in which bulk data travels. No I/O.

gRPC delivers only whole messages, so a receiver sees a transfer advance once per piece. Large
pieces save CPU time and round trips, and small ones show that a slow transfer is alive. A piece
therefore takes about a second: the receiver asks for a size that suited its last transfer from that
peer, and the sender adjusts it as the transfer goes on.
"""

from dataclasses import dataclass

from shoal.node.network.transfer_messages import DATA_BYTES_MAX

PIECE_S = 1.0
# Also the first piece on a route. Each piece costs a few small packets for flow control.
PIECE_BYTES_MIN = 32 << 10
# One of several transfers that share a slow link may be this slow.
TRICKLE_BYTES_PER_S = 4 << 10
# Flow control lets about this much be ahead of a piece, and a relay forwards it in one message.
AHEAD_BYTES = 128 << 10


def piece_within_limits(size: float) -> int:
    """Return the allowed size of a piece that is nearest to `size`."""
    return int(min(max(size, PIECE_BYTES_MIN), DATA_BYTES_MAX))


def longest_s(piece_bytes: int) -> float:
    """Return how long a piece can take while data is flowing."""
    return (piece_bytes + AHEAD_BYTES) / TRICKLE_BYTES_PER_S


@dataclass(slots=True)
class Pace:
    """The size of the next piece on one route."""

    piece_bytes: int = PIECE_BYTES_MIN

    def received(self, size: int, seconds: float) -> None:
        """Learn from a whole transfer. A short, quick one shows only the route's delay."""
        if size >= PIECE_BYTES_MIN or seconds > PIECE_S:
            self.piece_bytes = piece_within_limits(size * PIECE_S / max(seconds, 1e-3))

    def sent(self, size: int, seconds: float) -> None:
        """Learn from one piece. Buffers take the first ones at once, so pieces at most double."""
        if seconds > PIECE_S:
            self.piece_bytes = piece_within_limits(size * PIECE_S / seconds)
        elif size == self.piece_bytes and seconds < PIECE_S / 2:
            self.piece_bytes = piece_within_limits(2 * size)
