"""Downloads of small deltas over a link, several in one request.

The deltas of a large mesh are many and small, and a gRPC call for each would cost several times
more than the delta itself. Large deltas keep their own streams (transfers.py), so that votes never
wait behind them.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import islice

from shoal.compression.blob import Blob
from shoal.node.network.link_messages import (
    SMALL_DELTA_BYTES_MAX,
    SMALL_DELTAS_MAX,
    DeltasSent,
    DeltasWanted,
    LinkMessage,
    Reference,
    SentDelta,
)
from shoal.node.network.transfers import FetchFailed, NotHeld

# (member, sequence, id) -> the stored delta, or None
type LoadDelta = Callable[[bytes, int, bytes], Awaitable[Blob | None]]

# The reply to a request is split when it reaches this size.
REPLY_BYTES = 256 << 10
# The deltas that a peer may be waiting for; the oldest are dropped.
WAITING_MAX = 1024
# Longer than the relay's default timeout, since a late delta is still useful.
REPLY_TIMEOUT_S = 60.0
# Deltas that the peer has sent unasked, and that nobody has taken yet.
PUSHED_MAX = 4


class SmallDeltas:
    """Both ends of the exchange on one link."""

    def __init__(self, send: Callable[[LinkMessage], None], load: LoadDelta) -> None:
        self._send, self._load = send, load
        self._loop = asyncio.get_running_loop()
        self._awaited: dict[Reference, asyncio.Future[SentDelta | None]] = {}
        self._unsent: list[Reference] = []
        self._pushed = deque[SentDelta](maxlen=PUSHED_MAX)
        self._wanted = deque[Reference](maxlen=WAITING_MAX)
        self._is_wanted = asyncio.Event()

    async def fetch(self, reference: Reference) -> bytes | None:
        """Return a delta's blob, unchecked, or None if it is too large. Raises FetchFailed."""
        if reference in self._awaited:
            raise FetchFailed("the peer has not replied to the last request for this delta")
        if not self._unsent:
            # Downloads that start together share a request.
            self._loop.call_soon(self._request)
        self._unsent.append(reference)
        future = self._awaited[reference] = self._loop.create_future()
        timer = self._loop.call_later(REPLY_TIMEOUT_S, self._finish, reference, None)
        try:
            reply = await future
        finally:
            timer.cancel()
            del self._awaited[reference]
        if reply is None:
            raise FetchFailed("the link ended, or the peer did not reply in time")
        if not reply.blob and not reply.is_large:
            raise NotHeld("the peer does not have the delta")
        return reply.blob or None

    def pushed(self, reference: Reference) -> bytes | None:
        """Take a delta or a slice, unchecked, if the peer has sent it with an announcement."""
        for each in self._pushed:
            if each.reference == reference:
                self._pushed.remove(each)
                return each.blob
        return None

    def _request(self) -> None:
        unsent, self._unsent = iter(self._unsent), []
        while references := tuple(islice(unsent, SMALL_DELTAS_MAX)):
            self._send(DeltasWanted(references))

    def _finish(self, reference: Reference, reply: SentDelta | None) -> None:
        if (future := self._awaited.get(reference)) is not None and not future.done():
            future.set_result(reply)

    def received(self, reply: DeltasSent) -> None:
        """Take the peer's reply, or deltas that it is about to announce."""
        for each in reply.deltas:
            if each.reference not in self._awaited:
                self._pushed.append(each)
            self._finish(each.reference, each)

    def close(self) -> None:
        """Fail all downloads."""
        for reference in self._awaited:
            self._finish(reference, None)

    def wanted(self, request: DeltasWanted) -> None:
        """Take the peer's request."""
        self._wanted.extend(request.deltas)
        self._is_wanted.set()

    async def serve(self) -> None:
        """Reply to the peer's requests until cancelled."""
        while True:
            await self._is_wanted.wait()
            self._is_wanted.clear()
            while self._wanted:
                self._send(await self._reply())

    async def _reply(self) -> DeltasSent:
        deltas: list[SentDelta] = []
        size = 0
        while self._wanted and size < REPLY_BYTES and len(deltas) < SMALL_DELTAS_MAX:
            reference = self._wanted.popleft()
            blob = await self._load(*reference) or b""
            is_large = len(blob) > SMALL_DELTA_BYTES_MAX
            deltas.append(SentDelta(reference, b"" if is_large else blob[:], is_large))
            size += len(blob)
        return DeltasSent(tuple(deltas))
