"""The send queue of a link. Its lanes, in order of priority: consensus, gossip, deltas, probes.

A write costs about the same for one message as for thirty, so all that is waiting goes into one
frame. All lanes are bounded. If a neighbour reads too slowly, the oldest messages are dropped:
anti-entropy repeats gossip, and STATUS retransmission repeats consensus.
"""

import asyncio
from collections import deque
from typing import NamedTuple

from shoal.gossip.liveness.messages import Message
from shoal.node.network.link_messages import (
    BATCH_FRAMES_MAX,
    CONSENSUS_FRAME_BYTES_MAX,
    CONSENSUS_MESSAGES_MAX,
    ConsensusMessages,
    DeltasSent,
    Frame,
    LinkMessage,
    Ping,
    Pong,
    make_frame,
    size_of,
)

PINGS_QUEUED_MAX = 64
CONSENSUS_QUEUED_MAX = 4096
# Maximum memory for a peer that does not read; any single message fits.
CONSENSUS_QUEUED_BYTES_MAX = 16 << 20
GOSSIP_QUEUED_MAX = 1024
REPLIES_QUEUED_MAX = 16
# A batch takes no further frame once it has this size.
BATCH_BYTES = 128 << 10


class Outgoing(NamedTuple):
    """A frame and its size in bytes."""

    frame: Frame
    size: int


def _outgoing(message: LinkMessage) -> Outgoing:
    frame = make_frame(message)
    return Outgoing(frame, size_of(message, frame))


class SendQueue:
    """The queues of one stream."""

    def __init__(self) -> None:
        self._pings: deque[Outgoing] = deque(maxlen=PINGS_QUEUED_MAX)
        self._consensus: deque[bytes] = deque()
        self._consensus_bytes = 0
        self._gossip: deque[Outgoing] = deque(maxlen=GOSSIP_QUEUED_MAX)
        self._replies: deque[Outgoing] = deque(maxlen=REPLIES_QUEUED_MAX)
        self._wake = asyncio.Event()

    def put(self, message: LinkMessage) -> None:
        """Queue a message in its lane; a full lane drops its oldest one."""
        match message:
            case ConsensusMessages(messages):
                self._put_consensus(messages)
            case Ping() | Pong() | Message():
                self._pings.append(_outgoing(message))
            case DeltasSent():
                self._replies.append(_outgoing(message))
            case _:
                self._gossip.append(_outgoing(message))
        self._wake.set()

    def _put_consensus(self, messages: tuple[bytes, ...]) -> None:
        self._consensus.extend(messages)
        self._consensus_bytes += sum(map(len, messages))
        while (
            len(self._consensus) > CONSENSUS_QUEUED_MAX
            or self._consensus_bytes > CONSENSUS_QUEUED_BYTES_MAX
        ):
            self._consensus_bytes -= len(self._consensus.popleft())

    async def take(self) -> list[Outgoing]:
        """Return as many frames as fit into a batch; waits while there is none."""
        while (each := self._next()) is None:
            self._wake.clear()
            await self._wake.wait()
        taken, size = [each], each.size
        # Only the first frame may be one of consensus, which can fill a batch by itself.
        while not self._consensus and size < BATCH_BYTES:
            if len(taken) == BATCH_FRAMES_MAX or (each := self._next()) is None:
                break
            taken.append(each)
            size += each.size
        return taken

    def _next(self) -> Outgoing | None:
        if self._consensus:
            return _outgoing(ConsensusMessages(self._batch()))
        lane = self._gossip or self._replies or self._pings
        return lane.popleft() if lane else None

    def _batch(self) -> tuple[bytes, ...]:
        """As many consensus messages, in order, as fit into a frame; at least one."""
        batch = [self._consensus.popleft()]
        size = len(batch[0])
        while self._consensus and len(batch) < CONSENSUS_MESSAGES_MAX:
            size += len(self._consensus[0])
            if size > CONSENSUS_FRAME_BYTES_MAX:
                break
            batch.append(self._consensus.popleft())
        self._consensus_bytes -= sum(map(len, batch))
        return tuple(batch)
