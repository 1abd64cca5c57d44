"""A NAT relay, which forwards connections between members that cannot reach each other.

A member that may be unreachable keeps a call open at the relay, and a member that wants to connect
to it asks the relay. Both ends then have a stream to the relay, which forwards the bytes. These
belong to a TLS connection between the two ends, so the relay can neither read nor change them.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from typing import Any

import grpc

from shoal.node.common.cancellation import cancel_and_wait
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.network.authorization import Gate
from shoal.node.network.message_screen import sound
from shoal.node.network.nat_relay_messages import Piece, Summons, WaitRequest
from shoal.proto import carry_pb2_grpc

# Limits on connections: in total, and per calling member, which has two to each peer.
CONNECTIONS_MAX = 512
CONNECTIONS_OF_ONE_MAX = 64
BYTES_PER_S = 64 * 1024 * 1024
# Pieces that wait in each direction of a connection.
PIECES_MAX = 16
# Seconds until the called member must have answered, over a new connection.
ANSWER_S = 10.0

# Reads the next bytes from one end; returns b"" when it closes.
Read = Callable[[], Awaitable[bytes]]


class _Line:
    """One relayed connection, with a receive queue for each end."""

    def __init__(self, callee: bytes) -> None:
        self.callee = callee
        self.queues = asyncio.Queue[bytes](PIECES_MAX), asyncio.Queue[bytes](PIECES_MAX)
        self.answered, self.ended = asyncio.Event(), asyncio.Event()


class NatRelay:
    """The members registered at this relay, and the connections between members."""

    def __init__(self, meters: Meters) -> None:
        self._meters = meters
        self._waiting: dict[bytes, asyncio.Queue[Summons]] = {}
        self._lines: dict[int, _Line] = {}
        self._open: Counter[bytes] = Counter()
        self._rate = TokenBucket(BYTES_PER_S)

    @property
    def connections(self) -> int:
        """How many connections are open."""
        return self._open.total()

    def is_waiting(self, member: bytes) -> bool:
        """Whether a member can be connected to through this node."""
        return member in self._waiting

    async def wait(self, member: bytes) -> AsyncGenerator[Summons]:
        """Yield each request for a connection to this member."""
        # A later call replaces an earlier one, whose end may not be noticed yet.
        queue = self._waiting[member] = asyncio.Queue[Summons](CONNECTIONS_OF_ONE_MAX)
        try:
            while True:
                yield await queue.get()
        finally:
            if self._waiting.get(member) is queue:
                del self._waiting[member]

    async def connect(self, caller: bytes, callee: bytes, read: Read) -> AsyncGenerator[bytes]:
        """Yield b"" once `callee` has answered, then its bytes; forward to it what `read` returns.

        Yields nothing if the callee is not registered here or does not answer; raises PeerError at
        a limit.
        """
        queue = self._waiting.get(callee)
        if queue is None or queue.full():
            return
        line, ticket = _Line(callee), secrets.randbits(63)
        with self._counted(caller):
            self._lines[ticket] = line
            try:
                queue.put_nowait(Summons(caller=caller, ticket=ticket))
                async with asyncio.timeout(ANSWER_S):
                    await line.answered.wait()
            except TimeoutError:
                return
            finally:
                self._lines.pop(ticket, None)
            async with aclosing(self._exchange(line, 0, read)) as arriving:
                yield b""
                async for piece in arriving:
                    yield piece

    async def answer(self, callee: bytes, ticket: int, read: Read) -> AsyncGenerator[bytes]:
        """The other end of `connect`; raises PeerError if there is no such connection."""
        line = self._lines.get(ticket)
        if line is None or line.callee != callee or line.answered.is_set():
            raise PeerError(
                "no-connection", "the relayed connection has timed out or belongs to another member"
            )
        line.answered.set()
        async with aclosing(self._exchange(line, 1, read)) as arriving:
            yield b""
            async for piece in arriving:
                yield piece

    @contextmanager
    def _counted(self, caller: bytes) -> Iterator[None]:
        if self._open.total() >= CONNECTIONS_MAX or self._open[caller] >= CONNECTIONS_OF_ONE_MAX:
            raise PeerError(
                "busy", "this node is already relaying the maximum number of connections"
            )
        self._open[caller] += 1
        try:
            yield
        finally:
            self._open[caller] -= 1
            self._open += Counter()  # Drop members without connections.

    async def _exchange(self, line: _Line, side: int, read: Read) -> AsyncGenerator[bytes]:
        """Yield the bytes for one end and forward its own bytes, until either end closes."""
        mine, theirs = line.queues[side], line.queues[1 - side]

        async def pass_on() -> None:
            try:
                while piece := await read():
                    self._meters.received_bytes["carried"] += len(piece)
                    await asyncio.sleep(
                        self._rate.take(len(piece), asyncio.get_running_loop().time())
                    )
                    await theirs.put(piece)
                    self._meters.sent_bytes["carried"] += len(piece)
            finally:
                line.ended.set()

        passing, ended = asyncio.create_task(pass_on()), asyncio.create_task(line.ended.wait())
        coming = asyncio.create_task(mine.get())
        try:
            while not (line.ended.is_set() and mine.empty() and not coming.done()):
                await asyncio.wait((coming, ended), return_when=asyncio.FIRST_COMPLETED)
                if coming.done() or not mine.empty():
                    piece, coming = await coming, asyncio.create_task(mine.get())
                    yield piece
        finally:
            line.ended.set()
            await cancel_and_wait(passing, ended, coming)


class CarryServicer(carry_pb2_grpc.CarryServicer):
    """The service for other members; the gate turns a PeerError into a refusal."""

    def __init__(self, nat_relay: NatRelay, gate: Gate) -> None:
        self._nat_relay = nat_relay
        self._gate = gate

    async def Wait(self, request: WaitRequest, context: Any) -> AsyncIterator[Summons]:
        """Notify the caller of incoming connections."""
        sound(request)
        member = self._gate.caller(context).node_id
        async with aclosing(self._nat_relay.wait(member)) as summons:
            async for each in summons:
                yield each

    async def Connect(self, request_iterator: Any, context: Any) -> AsyncIterator[Piece]:
        """Relay one end of a connection."""
        caller = self._gate.caller(context).node_id

        async def read() -> bytes:
            received = await context.read()
            return b"" if received is grpc.aio.EOF else sound(received).data

        first = await context.read()
        if first is grpc.aio.EOF:
            raise PeerError(
                "malformed-message", "the relayed connection closed before its first message"
            )
        if sound(first).WhichOneof("to") == "ticket":
            replies = self._nat_relay.answer(caller, first.ticket, read)
        else:
            replies = self._nat_relay.connect(caller, first.member, read)
        async with aclosing(replies):
            async for piece in replies:
                yield Piece(data=piece)
