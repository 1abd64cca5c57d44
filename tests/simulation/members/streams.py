"""One end of a link, if messages cost CPU time: the reader, writer and watchdog of `Links`.

Reader and writer each handle one frame per turn of the event loop. So under overload the frames
wait in their queues, while timers are only one turn late.
"""

from collections import deque

from shoal.gossip.liveness.messages import Message
from shoal.node.network.link import MEASURE_CHECKS, PINGS_MAX
from shoal.node.network.link_messages import (
    Announced,
    ConsensusMessages,
    Ping,
    Pong,
    SummaryMessage,
)
from shoal.node.network.links import PING_INTERVAL_S
from shoal.node.network.send_queue import GOSSIP_QUEUED_MAX, PINGS_QUEUED_MAX


def entries(message):
    match message:
        case Message():
            return len(message.rumours)
        case Announced(items) | ConsensusMessages(items) | SummaryMessage(_, items):
            return len(items)
    return 0


class Stream:
    """transmit: puts a frame, a list of messages, on the wire. close: ends the link."""

    def __init__(self, process, peer, transmit, close):
        self._process, self._peer, self._transmit, self._close = process, peer, transmit, close
        self._loop, self._costs = process.loop, process.mesh.plan.costs
        self._pings, self._votes = deque(maxlen=PINGS_QUEUED_MAX), []
        self._gossip, self._unread = deque(maxlen=GOSSIP_QUEUED_MAX), deque()
        self._heard_at, self._asked_at = self._loop.time(), -MEASURE_CHECKS * PING_INTERVAL_S
        self.is_open = True
        self._loop.call_soon(self._watch)

    def put(self, message):
        if not (self._pings or self._votes or self._gossip):
            self._loop.call_soon(self._write)
        match message:
            case ConsensusMessages():
                self._votes.append(message)
            case Ping() | Pong() | Message():
                self._pings.append(message)
            case _:
                self._gossip.append(message)

    def arrive(self, frame):
        self._unread.append(frame)
        if len(self._unread) == 1:
            self._read()

    def _write(self):
        if not self.is_open:
            return
        if self._pings:
            frame = [self._pings.popleft()]
        elif self._votes:
            frame, self._votes = self._votes, []
        else:
            frame = [self._gossip.popleft()]
        self._pay(frame)
        self._process.frames += 1
        self._transmit(frame)
        if self._pings or self._votes or self._gossip:
            self._loop.call_soon(self._write)

    def _read(self):
        """The frame stays in the queue until the next turn, so that later ones wait for that."""
        if not self.is_open:
            return
        self._heard_at = self._loop.time()
        self._pay(self._unread[0])
        for message in self._unread[0]:
            if isinstance(message, Ping):
                self._process.send(self._peer, Pong(message.stamp))
            elif not isinstance(message, Pong):
                self._process.driver.received(self._peer, message)
        self._loop.call_soon(self._read_next)

    def _read_next(self):
        self._unread.popleft()
        if self._unread:
            self._read()

    def _watch(self):
        if not self.is_open:
            return
        now = self._loop.time()
        if (silence_s := now - self._heard_at) >= (PINGS_MAX + 1) * PING_INTERVAL_S:
            self._close()
            return
        if silence_s >= PING_INTERVAL_S or now - self._asked_at >= MEASURE_CHECKS * PING_INTERVAL_S:
            self._process.send(self._peer, Ping(0))
            self._asked_at = now
        self._loop.call_later(PING_INTERVAL_S, self._watch)

    def _pay(self, frame):
        self._loop.spend(self._costs.frame_s + self._costs.entry_s * sum(map(entries, frame)))
