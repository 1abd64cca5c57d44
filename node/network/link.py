"""One established link: it reads frames, writes what is queued, and notices silence."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Protocol

import structlog

from shoal.node.common.cancellation import cancel_and_wait
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import short
from shoal.node.network.link_messages import (
    DeltasSent,
    DeltasWanted,
    Frame,
    LinkMessage,
    Ping,
    Pong,
    SummaryMessage,
    kind_of,
    pack,
    parse_frame,
    size_of,
    unpack,
)
from shoal.node.network.message_screen import sound
from shoal.node.network.pace import PIECE_S
from shoal.node.network.peer_limits import PeerLimits
from shoal.node.network.peer_record import PeerRecord
from shoal.node.network.send_queue import SendQueue
from shoal.node.network.small_deltas import LoadDelta, SmallDeltas

log = structlog.get_logger()

# A link ends after this many unanswered pings. They are counted instead of seconds, so that a node
# that was stalled does not close all its links when it runs again.
PINGS_MAX = 5
# A busy link is pinged at every tenth check too, to measure its round trip.
MEASURE_CHECKS = 10
# A round trip this long shows that the link carries more than it should.
STALLED_S = 2 * PIECE_S
# On a link with a longer round trip, which is often a congested one, a ping needs this many times
# as much silence, and an unchanged summary is repeated only after REPEAT_S.
SLOW_ROUND_TRIP_MS, SLOW_FACTOR, REPEAT_S = 100.0, 3, 20.0


class Stream(Protocol):
    """Either end of a gRPC stream of frames: a client's call, or a servicer's context."""

    async def read(self) -> object:
        """Return the next Frame, or grpc.aio.EOF at the end."""

    async def write(self, frame: Frame, /) -> None:
        """Send a frame; waits while the peer does not read."""


class Link:
    """A stream to an authenticated peer."""

    def __init__(
        self,
        peer: bytes,
        stream: Stream,
        *,
        good_until: float,
        record: PeerRecord,
        meters: Meters,
        limits: PeerLimits,
        load_delta: LoadDelta,
    ) -> None:
        """good_until: when this link's leaf is replaced, in seconds since 1970."""
        self.peer, self.good_until = peer, good_until
        self._stream, self._record, self._meters, self._limits = stream, record, meters, limits
        self._loop = asyncio.get_running_loop()
        self.queue = SendQueue()
        self.deltas = SmallDeltas(self.queue.put, load_delta)
        self.heard_at = self._loop.time()
        self._checks = self._pings = 0
        # The last summary that was sent, and when.
        self._summary: tuple[SummaryMessage, float] | None = None
        self._cut: asyncio.Future[PeerError | None] = self._loop.create_future()

    @property
    def is_cut(self) -> bool:
        """Whether the link is about to end."""
        return self._cut.done()

    def cut(self, error: PeerError | None = None) -> None:
        """End the link, with an error if the peer should get a reason."""
        if not self._cut.done():
            self._cut.set_result(error)

    @property
    def _is_slow(self) -> bool:
        return self._record.round_trip_ms > SLOW_ROUND_TRIP_MS

    def send(self, message: LinkMessage) -> None:
        """Queue a message, unless it would only repeat a recent summary on a slow link."""
        if isinstance(message, SummaryMessage):
            last, now = self._summary, self._loop.time()
            if self._is_slow and last and last[0] == message and now < last[1] + REPEAT_S:
                return
            self._summary = message, now
        self.queue.put(message)

    def ping(self) -> None:
        """Ask the peer for a sign of life."""
        self.queue.put(Ping(_now_us()))

    def check(self, interval_s: float) -> None:
        """Ping the peer if it has been silent since the last check, and give up in the end."""
        silence_s = self._loop.time() - self.heard_at
        quiet_s = interval_s * (SLOW_FACTOR if self._is_slow else 1)
        if self._pings >= PINGS_MAX:
            self.cut(PeerError("silent", f"the peer has sent nothing for {silence_s:.0f} s"))
        elif silence_s >= quiet_s or self._checks % MEASURE_CHECKS == 0:
            self._pings += 1
            self.ping()
        self._checks += 1

    async def run(
        self, on_message: Callable[[LinkMessage | None], None], blame: Callable[[str], None]
    ) -> None:
        """Work until the link ends; raises PeerError if the peer should get a reason.

        on_message: gets each message, and None for those that the link has handled itself.
        """
        work = (self._read(on_message, blame), self._write(), self.deltas.serve())
        tasks = [asyncio.create_task(each, name=f"link {short(self.peer)}") for each in work]
        try:
            ends: list[asyncio.Future[Any]] = [*tasks, self._cut]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if self._cut.done() and (error := self._cut.result()):
                raise error
            for task in tasks:
                if task.done():
                    task.result()
        finally:
            self.cut()
            self.deltas.close()
            # A cancellation here must propagate, or the dialling task would never end.
            await cancel_and_wait(*tasks)

    async def _read(
        self, on_message: Callable[[LinkMessage | None], None], blame: Callable[[str], None]
    ) -> None:
        while isinstance(read := await self._stream.read(), Frame | PeerError):
            self.heard_at, self._pings, wait_s = self._loop.time(), 0, 0.0
            for frame in unpack(read):
                try:
                    wait_s = max(wait_s, self._receive(frame, on_message))
                except PeerError as error:
                    self._meters.rejected[error.reason] += 1
                    blame(error.reason)
                    self._limits.require_welcome(self.peer, self.heard_at)
            if wait_s > 0:
                await asyncio.sleep(wait_s)

    def _receive(
        self, read: Frame | PeerError, on_message: Callable[[LinkMessage | None], None]
    ) -> float:
        """Handle one frame; returns for how many seconds to stop reading."""
        try:
            message = parse_frame(frame := sound(read))
        except PeerError:
            self._count("invalid", read.ByteSize() if isinstance(read, Frame) else read.size)
            raise
        size = size_of(message, frame)
        self._count(kind_of(frame), size)
        wait_s = self._limits.spend(self.peer, message, size, self.heard_at)
        on_message(None if self._handle(message) else message)
        return wait_s

    def _count(self, kind: str, size: int) -> None:
        self._record.received_bytes += size
        self._meters.received_bytes[kind] += size

    def _handle(self, message: LinkMessage) -> bool:
        """Handle a message that concerns only the link; returns whether it is one."""
        match message:
            case Ping(stamp):
                self.queue.put(Pong(stamp))
            case Pong(stamp):
                self._record.round_trip_ms = max(0.0, (_now_us() - stamp) / 1000)
                if self._record.round_trip_ms > 1000 * STALLED_S:
                    self._record.slowed_down()
            case DeltasWanted():
                self.deltas.wanted(message)
            case DeltasSent():
                self.deltas.received(message)
            case _:
                return False
        return True

    async def _write(self) -> None:
        while True:
            taken = await self.queue.take()
            await self._stream.write(pack([each.frame for each in taken]))
            for frame, size in taken:
                self._record.sent_bytes += size
                self._meters.sent_bytes[kind_of(frame)] += size


def _now_us() -> int:
    # uvloop's clock only counts whole milliseconds, more than a round trip over loopback.
    return time.monotonic_ns() // 1000
