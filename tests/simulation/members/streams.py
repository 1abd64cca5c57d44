"""The links of a process whose work has costs: each is a real `Link` on a simulated stream.

So batches, priorities, pings, limits and the exchange of small deltas are those of `shoal run`. A
link reads and writes one frame per turn of the event loop: under overload the frames wait in their
queues, while timers are only one turn late.
"""

import asyncio
from collections import Counter, deque
from functools import partial

from shoal.gossip.liveness.messages import Kind, Message
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.network.link import Link
from shoal.node.network.link_messages import (
    Announced,
    ConsensusMessages,
    DeltasSent,
    DeltasWanted,
    Ping,
    Pong,
    SummaryMessage,
)
from shoal.node.network.links import LARGE_PING_INTERVAL_S, PING_INTERVAL_S
from shoal.node.network.peer_limits import PeerLimits
from shoal.node.network.peer_record import PeerRecord
from shoal.node.network.small_deltas import SmallDeltas

KINDS = {
    Announced: "announcement",
    ConsensusMessages: "consensus",
    DeltasWanted: "request",
    Ping: "ping",
    Pong: "ping",
    SummaryMessage: "summary",
}


def control_kind(message):
    """The name under which a control message is counted; None for the data of deltas."""
    if not isinstance(message, Message):
        return KINDS.get(type(message))
    if message.kind is Kind.NEWS:
        return "news"
    return "indirect probe" if message.member else "probe"


def entries(message):
    match message:
        case Message():
            return len(message.rumours)
        case Announced(items) | ConsensusMessages(items) | SummaryMessage(_, items):
            return len(items)
        case DeltasWanted(items) | DeltasSent(items):
            return len(items)
    return 0


class Stream:
    """One end of a connection. transmit: puts a frame on the wire."""

    def __init__(self, pay, transmit):
        self._pay, self._transmit = pay, transmit
        self._unread, self._arrived = deque(), asyncio.Event()

    def arrive(self, frame):
        self._unread.append(frame)
        self._arrived.set()

    async def read(self):
        self._arrived.clear()
        await (asyncio.sleep(0) if self._unread else self._arrived.wait())
        self._pay()
        return self._unread.popleft()

    async def write(self, frame):
        self._pay()
        self._transmit(frame)
        await asyncio.sleep(0)


class CostlyLinks:
    """sent: the control messages by kind; frames: all that it has written; served: the deltas
    in these."""

    def __init__(self, process):
        self._process, self._loop, self._costs = process, process.loop, process.mesh.plan.costs
        self._network = process.mesh.network
        self._streams, self._links = {}, {}
        self._meters, self._limits = Meters(), PeerLimits()
        self.sent, self.frames, self.served, self.is_large = Counter(), 0, 0, False
        self._loop.create_task(self._keep_alive())

    @property
    def _interval_s(self):
        return LARGE_PING_INTERVAL_S if self.is_large else PING_INTERVAL_S

    def open(self, peer):
        """Call this in the process's loop, as all other methods."""
        self._loop.spend(self._costs.call_s)
        load = self._process.delta_blob
        pay = partial(self._loop.spend, self._costs.frame_s)
        stream = self._streams[peer] = Stream(pay, partial(self._transmit, peer))
        link = self._links[peer] = Link(
            peer,
            stream,
            good_until=0.0,
            record=PeerRecord(),
            meters=self._meters,
            limits=self._limits,
            load_delta=load,
        )
        link.queue.put = partial(self._put, link.queue.put)
        link.deltas = SmallDeltas(link.queue.put, load)
        link.check(self._interval_s)
        self._loop.create_task(self._hold(link))

    def close(self, peer):
        self._streams.pop(peer)
        self._links.pop(peer).cut()

    def send(self, peer, message):
        if link := self._links.get(peer):
            link.send(message)

    def arrive(self, peer, frame):
        if stream := self._streams.get(peer):
            stream.arrive(frame)

    def small_deltas(self, peer):
        link = self._links.get(peer)
        return link.deltas if link and not link.is_cut else None

    async def _hold(self, link):
        def refused(reason):
            self._process.mesh.auditor.require(False, f"a frame is refused: {reason}")

        try:
            await link.run(partial(self._received, link.peer), refused)
        except PeerError:
            if self._links.get(link.peer) is link:
                self._network.part(self._process, link.peer)

    async def _keep_alive(self):
        while True:
            await asyncio.sleep(self._interval_s)
            self._loop.spend(self._costs.timer_s)
            for link in self._links.values():
                link.check(self._interval_s)

    def _put(self, put, message):
        if kind := control_kind(message):
            self.sent[kind] += 1
        else:
            self.served += sum(bool(each.blob) for each in message.deltas)
        self._loop.spend(self._costs.entry_s * entries(message))
        put(message)

    def _transmit(self, peer, frame):
        self.frames += 1
        self._network.transmit(self._process, peer, frame)

    def _received(self, peer, message):
        if message is not None:
            self._loop.spend(self._costs.entry_s * entries(message))
            self._process.driver.received(peer, message)
