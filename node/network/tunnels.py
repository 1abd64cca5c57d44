"""Tunnels through NAT relays, to reach members that accept no connections and to be reachable.

Each unreachable member gets a local Unix socket. A connection to that socket goes through another
member that both can reach (nat_relay.py), so code that dials an address works unchanged. To be
reachable in the same way, this node keeps calls open to a few members that it can dial.
"""

import asyncio
import hashlib
import tempfile
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import structlog

from shoal.node.common.addresses import is_wildcard, split_address
from shoal.node.common.cancellation import cancel_and_wait, raise_if_cancelled
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Signal, Watch
from shoal.node.identity.identity import short
from shoal.node.network.message_screen import sound
from shoal.node.network.nat_relay import ANSWER_S, NatRelay
from shoal.node.network.nat_relay_messages import DATA_BYTES_MAX, Piece, Summons, WaitRequest

if TYPE_CHECKING:
    from shoal.node.network.nat_relay_messages import Stub

log = structlog.get_logger()

# The number of relays that this node registers with, and that it tries to reach another member.
WAITS = 3
ASKED_MAX = 8
# Links come and go in bursts, so the relays are chosen this long after a change.
SETTLE_S = 0.5
# No signal tells that a linked peer has stopped answering at its address.
LOOK_S = 60.0
# The pause before retrying a relay at which this node could not register.
PAUSE_S = 15.0
_LOCAL = "unix:"


def is_tunnel(address: str) -> bool:
    """Whether an address is the local end of a tunnel."""
    return address.startswith(_LOCAL)


class Tunnels:
    """One node's outgoing tunnels, and its registrations at relays for incoming ones."""

    def __init__(
        self,
        *,
        me: bytes,
        listen: str,
        nat_relay: NatRelay,
        dialled: Callable[[], Collection[bytes]],
        preferred: Callable[[], Collection[bytes]],
        stub: Callable[[bytes], Stub],
        line: Callable[[bytes], AbstractAsyncContextManager[Stub]],
        is_enabled: bool = True,
    ) -> None:
        """listen: where this node accepts members; dialled: linked members that this node can dial
        directly; preferred: members that all others know, which are tried first; stub: returns a
        client for registering at a relay; line: opens one for a single connection through a relay.
        """
        self._me = me
        self._listen = listen
        self._nat_relay = nat_relay
        self._dialled = dialled
        self._preferred = preferred
        self._stub, self._line = stub, line
        self._place: tempfile.TemporaryDirectory[str] | None = None
        self._servers: dict[bytes, asyncio.Server] = {}
        self._opening = asyncio.Lock()
        # A node that uses no relays behaves like one that has closed its tunnels.
        self._closed = not is_enabled
        self._tasks: set[asyncio.Task[None]] = set()
        self._waits: dict[bytes, asyncio.Task[None]] = {}
        self._wait_ended = Signal()
        # The relay of each open connection, with the member at its other end.
        self._routes: list[tuple[bytes, bytes]] = []
        # The number of open incoming connections per relay.
        self.callers: Counter[bytes] = Counter()

    def relay_of(self, member: bytes) -> bytes:
        """The relay of the newest open connection to or from a member; b"" if there is none."""
        return next((relay for end, relay in reversed(self._routes) if end == member), b"")

    async def open(self, member: bytes) -> str:
        """Return the address of a tunnel to a member; "" if its socket cannot be created."""
        async with self._opening:
            return "" if self._closed else await self._open(member)

    async def _open(self, member: bytes) -> str:
        try:
            if self._place is None:
                self._place = tempfile.TemporaryDirectory(prefix="shoal-")
            path = Path(self._place.name) / f"{member.hex()[:16]}.sock"
            if member not in self._servers:

                def entered(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                    if self._closed:  # Accepted just before closing.
                        writer.close()
                        return
                    task = self._spawn(self._enter(member, reader, writer))
                    # Not in the task, which would leave it open if cancelled before it starts.
                    task.add_done_callback(lambda _: writer.close())

                # Stored before it serves, since the caller may be cancelled meanwhile.
                server = await asyncio.start_unix_server(entered, path, start_serving=False)
                self._servers[member] = server
                await server.start_serving()
        except OSError as error:
            log.warning("door.failed", why=str(error))
            return ""
        return f"{_LOCAL}{path}"

    async def run(self, *changes: Signal) -> None:
        """Stay registered at the relays that other members try first, until cancelled.

        changes: notified when the result of `dialled` or `preferred` may have changed.
        """
        watch = Watch(self._wait_ended, *changes)
        try:
            while True:
                wanted = [] if self._closed else self._in_order(self._me)[:WAITS]
                for member in self._waits.keys() - {*wanted}:
                    self._waits.pop(member).cancel()
                for member in wanted:
                    if member not in self._waits:
                        self._waits[member] = asyncio.create_task(self._wait_at(member))
                await watch.wait(LOOK_S, settle_s=SETTLE_S)
        finally:
            for task in self._waits.values():
                task.cancel()

    async def close(self) -> None:
        """Close all tunnels and connections."""
        async with self._opening:  # A tunnel that is being opened is closed as well.
            self._closed = True
        if self._place is not None:
            self._place.cleanup()
        # asyncio leaks a connection that it accepts while its server closes. The socket files are
        # gone now, and after three turns of the loop all pending connections have been accepted.
        for _ in range(3):
            await asyncio.sleep(0)
        for server in self._servers.values():
            server.close()
        await cancel_and_wait(*self._tasks)

    def _in_order(self, member: bytes) -> list[bytes]:
        """The candidate relays for a member, in an order that is the same on every node."""
        preferred = self._preferred()
        return sorted(
            self._dialled(),
            key=lambda each: (each not in preferred, hashlib.sha256(member + each).digest()),
        )

    async def _wait_at(self, relay_id: bytes) -> None:
        try:
            async for summons in self._stub(relay_id).Wait(WaitRequest()):
                self._spawn(self._answer(relay_id, sound(summons)))
        except (grpc.aio.AioRpcError, PeerError) as error:
            log.debug("carry.not-waiting", carrier=short(relay_id), why=_why(error))
        # The relay is gone, or has refused.
        await asyncio.sleep(PAUSE_S if relay_id in self._dialled() else 0)
        self._waits.pop(relay_id, None)
        self._wait_ended.notify()

    async def _answer(self, relay_id: bytes, summons: Summons) -> None:
        """Connect a caller to this node's own port."""
        host, port = split_address(self._listen)
        if is_wildcard(self._listen):
            host = "::1" if ":" in host else "127.0.0.1"
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(host, port)
            if not self.callers:  # The first one ever.
                log.info("node.reached-through", carrier=short(relay_id))
            self.callers[relay_id] += 1
            try:
                first = Piece(ticket=summons.ticket)
                await self._through(summons.caller, relay_id, first, reader, writer)
            finally:
                self.callers[relay_id] -= 1
                writer.close()

    async def _enter(
        self, member: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect a client of a tunnel's socket to that tunnel's member."""
        if self._nat_relay.is_waiting(member):
            carried = self._nat_relay.connect(self._me, member, lambda: reader.read(DATA_BYTES_MAX))
            if await self._join((member, self._me), carried, writer):
                return
        for relay_id in self._in_order(member)[:ASKED_MAX]:
            first = Piece(member=member)
            if relay_id != member and await self._through(member, relay_id, first, reader, writer):
                return

    async def _through(
        self,
        member: bytes,
        relay_id: bytes,
        first: Piece,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> bool:
        """Hold one end of a relayed connection; returns whether the other end answered."""

        async def pass_on(call: Any) -> None:
            while data := await reader.read(DATA_BYTES_MAX):
                await call.write(Piece(data=data))
            await call.done_writing()

        async def replies(call: Any) -> AsyncGenerator[bytes]:
            async with asyncio.timeout(ANSWER_S + 1):
                await call.write(first)
                reply = await call.read()
            passing = asyncio.create_task(pass_on(call))
            try:
                while isinstance(reply, Piece | PeerError):
                    yield sound(reply).data
                    reply = await call.read()
            finally:
                await cancel_and_wait(passing)

        async with self._line(relay_id) as stub:
            call = stub.Connect()
            try:
                return await self._join((member, relay_id), replies(call), writer)
            finally:
                call.cancel()

    async def _join(
        self,
        route: tuple[bytes, bytes],
        arriving: AsyncGenerator[bytes],
        writer: asyncio.StreamWriter,
    ) -> bool:
        """Write what arrives until the connection ends; returns whether there was one."""
        connected = False
        async with aclosing(arriving):
            try:
                async for data in arriving:
                    if not connected:
                        connected = True
                        self._routes.append(route)
                    if data:
                        writer.write(data)
                        await writer.drain()
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError, PeerError, OSError) as error:
                log.debug("carry.ended", why=_why(error))
            finally:
                if connected:
                    self._routes.remove(route)
        raise_if_cancelled()
        return connected

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _why(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return str(error) or type(error).__name__
