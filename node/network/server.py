"""The gRPC servers: servicers turn requests into checked values and reply from the node.

There are three listeners. Members get Mesh and Inspect over mutual TLS, behind a gate
(authorization.py). Joining nodes get what they need to become members, over TLS with a server
certificate only. Users of this machine get Inspect, the health service and reflection on loopback,
unencrypted.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, aclosing
from typing import Any, NoReturn

import grpc
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection

from shoal.compression.blob import Blob, pieces_of
from shoal.consensus.ledger.ledger import MEMBERS_MAX
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.listening import MAY_PASS, Port, try_port
from shoal.node.identity.boots import PROOF_METADATA
from shoal.node.network.address_limits import Admission
from shoal.node.network.authorization import Gate
from shoal.node.network.checked_stubs import StrictServer
from shoal.node.network.dial_back import LookServicer
from shoal.node.network.link_messages import MESSAGE_BYTES_MAX
from shoal.node.network.links import Links
from shoal.node.network.message_screen import sound
from shoal.node.network.nat_relay import CarryServicer
from shoal.node.network.pace import Pace, longest_s, piece_within_limits
from shoal.node.network.server_backend import Backend
from shoal.node.network.services import Files, Services
from shoal.node.network.status_service import InspectServicer
from shoal.node.network.transfer_messages import (
    DATA_BYTES_MAX,
    HeldChunks,
    Want,
    WantChunk,
    WantContacts,
    WantDelta,
    WantDeltaLog,
    WantDescription,
    WantEpochs,
    WantFile,
    WantGenesis,
    WantHoldings,
    make_contacts,
    make_description,
    make_genesis_header,
    make_holdings,
    make_recalled,
    parse_fetch,
)
from shoal.node.network.transfers import BEST_METADATA, INVITATION_METADATA
from shoal.proto import inspect_pb2, mesh_pb2, mesh_pb2_grpc
from shoal.proto.carry_pb2_grpc import add_CarryServicer_to_server
from shoal.proto.inspect_pb2_grpc import add_InspectServicer_to_server
from shoal.proto.look_pb2_grpc import add_LookServicer_to_server

log = structlog.get_logger()


# A validator holds a link and a relay registration of every member, each on its own connection.
# The rest is for transfers, relayed connections and connections that are being replaced.
CONCURRENT_CALLS_MAX = 4 * MEMBERS_MAX
CONNECTIONS_MAX = 4 * MEMBERS_MAX
JOIN_CONNECTIONS_MAX = 1024
# Seconds that a reader may take for a message, besides the time that it takes on a slow link.
READ_MAX_S = 30.0
# Hashing large initial weights takes longer than a caller waits for a message.
KEEP_ALIVE_S = 2.0
JOIN_CALLS_MAX = 64
LISTEN_AGAIN_S = 2.0
# Joining nodes send at most a signed request.
NEWCOMER_BYTES_MAX = 1 << 16
SERVER_OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_concurrent_streams", 64),
    ("grpc.max_metadata_size", 8192),
    ("grpc.so_reuseport", 0),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    # Disconnects clients that do not complete the handshake, and those without an open call. A
    # handshake through a relay may cross several congested links.
    ("grpc.server_handshake_timeout_ms", 10_000),
    ("grpc.max_connection_idle_ms", 60_000),
    ("grpc.max_allowed_incoming_connections", CONNECTIONS_MAX),
)
JOIN_OPTIONS = (
    ("grpc.max_receive_message_length", NEWCOMER_BYTES_MAX),
    *SERVER_OPTIONS[1:-1],
    ("grpc.max_allowed_incoming_connections", JOIN_CONNECTIONS_MAX),
)

# A message to send as it is, or data to send in pieces.
type _Part = mesh_pb2.Chunk | Blob


class _NotHereError(Exception):
    """The requested data is not on this node."""


def _found[T](value: T | None) -> T:
    if value is None:
        raise _NotHereError
    return value


async def _paced(
    parts: AsyncIterator[_Part], pace: Pace, offset: int
) -> AsyncIterator[tuple[mesh_pb2.Chunk, int]]:
    """Yield the messages of a reply and the size of their data, of which `offset` is left out."""
    loop = asyncio.get_running_loop()
    async for part in parts:
        if isinstance(part, mesh_pb2.Chunk):
            yield part, 0
            continue
        start, offset = offset, max(0, offset - len(part))
        while start < len(part):
            began_at, end = loop.time(), min(start + pace.piece_bytes, len(part))
            yield mesh_pb2.Chunk(data=part[start:end], left=len(part) - end), end - start
            pace.sent(end - start, loop.time() - began_at)
            start = end


async def _abort(context: Any, code: grpc.StatusCode, why: str, proof: bytes = b"") -> NoReturn:
    await context.abort(code, why, ((PROOF_METADATA, proof),) if proof else ())
    raise AssertionError("abort always raises")


class MeshServicer(mesh_pb2_grpc.MeshServicer):
    """The service for other members."""

    def __init__(
        self,
        backend: Backend,
        links: Links,
        meters: Meters,
        gate: Gate,
        files: Files | None = None,
    ) -> None:
        self._backend = backend
        self._links = links
        self._meters = meters
        self._gate = gate
        self._files = files
        self._admission = Admission()

    async def Link(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Hold a link that a neighbour dialled."""
        handshake = ExitStack()
        try:
            await self._admit(handshake, "handshake", context)
            caller = self._gate.caller(context)
            await self._links.serve(context, caller, handshake.close)
        except PeerError as error:
            await self._turn_away(context, error, grpc.StatusCode.FAILED_PRECONDITION)
        except TimeoutError:
            self._refuse("handshake-timeout")
            await _abort(context, grpc.StatusCode.DEADLINE_EXCEEDED, "the handshake timed out")
        except grpc.aio.UsageError:
            # The peer closed the stream while a frame was being written.
            return
        finally:
            handshake.close()

    async def Fetch(
        self, request: mesh_pb2.FetchRequest, context: Any
    ) -> AsyncIterator[mesh_pb2.Chunk]:
        """Stream a delta, a chunk of a checkpoint, the genesis or a file."""
        # The stream of a growing file may stay open for hours. Like the calls of added services, it
        # is not counted, so that it takes no place from deltas and chunks.
        is_for_a_file = not isinstance(request, PeerError) and request.HasField("file")
        with ExitStack() as call:
            try:
                if self._files is None or not is_for_a_file:
                    await self._admit(call, "fetch", context)
                want = parse_fetch(sound(request))
            except PeerError as error:
                await self._turn_away(context, error, grpc.StatusCode.INVALID_ARGUMENT)
            async for chunk in self._fetch(want, request, context):
                yield chunk

    async def _fetch(
        self, want: Want, request: mesh_pb2.FetchRequest, context: Any
    ) -> AsyncIterator[mesh_pb2.Chunk]:
        if not isinstance(want, WantGenesis) and request.mesh_id != self._backend.mesh_id:
            self._refuse("wrong-mesh")
            await _abort(
                context,
                grpc.StatusCode.FAILED_PRECONDITION,
                f"wrong mesh: this node belongs to mesh {self._backend.mesh_id.hex()[:16]}",
            )
        loop, this_call = asyncio.get_running_loop(), asyncio.current_task()
        assert this_call is not None, "a servicer runs in a task"
        pace = Pace(piece_within_limits(request.piece_bytes or DATA_BYTES_MAX))
        self._note_pace(want, pace, context)
        # A message waits until the one before it has been read.
        largest = 0
        try:
            async for chunk, size in _paced(self._answer(want, context), pace, request.offset):
                self._meters.sent_bytes["bulk"] += size
                largest = max(largest, size)
                # Otherwise a client that stops reading would keep the call open.
                stalled = loop.call_later(READ_MAX_S + longest_s(largest), this_call.cancel)
                try:
                    yield chunk
                finally:
                    stalled.cancel()
        except _NotHereError:
            await _abort(
                context, grpc.StatusCode.NOT_FOUND, "this node does not have the requested data"
            )

    def _note_pace(self, want: Want, pace: Pace, context: Any) -> None:
        if isinstance(want, WantDelta):
            self._links.record(self._gate.caller(context).node_id).takes_bytes = pace.piece_bytes

    async def _answer(self, want: Want, context: Any) -> AsyncIterator[_Part]:
        holdings = self._backend.holdings
        match want:
            case WantDelta(reference):
                yield _found(await self._backend.delta_blob(*reference))
            case WantGenesis():
                listing = self._backend.genesis.listing()
                while not (await asyncio.wait([listing], timeout=KEEP_ALIVE_S))[0]:
                    yield mesh_pb2.Chunk()
                yield make_genesis_header(listing.result())
            case WantDescription(height):
                described = _found(await holdings.describe(height))
                yield make_description(described)
                yield described.epochs
            case WantChunk(0, address):
                yield _found(await self._backend.genesis.chunk(address))
            case WantChunk(height, address):
                yield _found(await holdings.chunk(height, address))
            case WantHoldings(0):
                addresses = (await asyncio.shield(self._backend.genesis.listing())).addresses
                yield make_holdings(HeldChunks(frozenset(addresses), delta_log=False), addresses)
            case WantHoldings(height):
                yield make_holdings(*_found(await holdings.held(height)))
            case WantContacts():
                context.set_trailing_metadata(((BEST_METADATA, str(self._backend.best_height)),))
                yield make_contacts(self._backend.contacts())
            case WantEpochs():
                yield self._backend.epochs()
            case WantDeltaLog(height):
                # A file that is deleted meanwhile is still read to its end.
                if (blob := await holdings.delta_log(height)) is None:
                    raise _NotHereError
                pieces = pieces_of(blob, DATA_BYTES_MAX)
                while piece := await asyncio.to_thread(next, pieces, None):
                    yield piece
            case WantFile(collection, name):
                caller = self._gate.caller(context).node_id
                async with aclosing(
                    _found(self._files).read_file(caller, collection, name)
                ) as file:
                    async for data in file:
                        yield data

    async def Join(self, request: mesh_pb2.JoinRequest, context: Any) -> mesh_pb2.JoinReply:
        """Forward a membership request (Join, Leave, Approve, Evict) to the validators."""
        try:
            with ExitStack() as call:
                await self._admit(call, "join", context)
                reason = await self._backend.submit(sound(request).operation)
        except PeerError as error:
            reason = str(error)
        if reason:
            self._refuse("join-refused")
        return mesh_pb2.JoinReply(accepted=not reason, reason=reason)

    async def Farewell(
        self, request: mesh_pb2.FarewellRequest, context: Any
    ) -> mesh_pb2.FarewellReply:
        """The caller will leave: stop counting it as a keeper of pieces."""
        try:
            sound(request)
            leaver = self._links.record(self._gate.caller(context).node_id)
            leaver.leaves_soon(asyncio.get_running_loop().time())
            self._links.changed.notify()
        except PeerError as error:
            await self._turn_away(context, error, grpc.StatusCode.INVALID_ARGUMENT)
        return mesh_pb2.FarewellReply()

    async def Recall(self, request: mesh_pb2.RecallRequest, context: Any) -> mesh_pb2.RecallReply:
        """Return the newest signatures of a starting node's key that this node holds."""
        try:
            sound(request)
            held = await self._backend.recall(self._gate.caller(context).node_id)
        except PeerError as error:
            await self._turn_away(context, error, grpc.StatusCode.INVALID_ARGUMENT)
        return make_recalled(held)

    async def _admit(self, call: ExitStack, kind: str, context: Any) -> None:
        """Count the call until `call` is closed; raises PeerError if there are too many."""
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(call.enter_context(self._admission.call(kind, context.peer(), now)))

    async def _turn_away(self, context: Any, error: PeerError, code: grpc.StatusCode) -> NoReturn:
        self._refuse(error.reason)
        code = grpc.StatusCode.RESOURCE_EXHAUSTED if error.reason == "busy" else code
        await _abort(context, code, str(error), error.proof)

    def _refuse(self, reason: str) -> None:
        self._meters.rejected[reason] += 1


async def _only_for_members(context: Any) -> NoReturn:
    await _abort(context, grpc.StatusCode.PERMISSION_DENIED, "this port is only for joining nodes")


class JoinServicer(MeshServicer):
    """The service for joining nodes and followers."""

    def __init__(
        self, backend: Backend, links: Links, meters: Meters, gate: Gate, releases: Files | None
    ) -> None:
        super().__init__(backend, links, meters, gate)
        self._releases = releases

    async def Link(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        """Refuse: links are for members, on their own port."""
        self._refuse("not-a-member")
        await _only_for_members(context)

    async def Farewell(
        self, request: mesh_pb2.FarewellRequest, context: Any
    ) -> mesh_pb2.FarewellReply:
        """Refuse: only members can leave."""
        await _only_for_members(context)

    async def Recall(self, request: mesh_pb2.RecallRequest, context: Any) -> mesh_pb2.RecallReply:
        """Refuse: only members have signed anything."""
        await _only_for_members(context)

    def _note_pace(self, want: Want, pace: Pace, context: Any) -> None:
        """Nothing is sent unasked to those who are not members."""

    async def _answer(self, want: Want, context: Any) -> AsyncIterator[_Part]:
        invitation = bytes(dict(context.invocation_metadata()).get(INVITATION_METADATA, b""))
        if self._releases is not None and isinstance(want, WantFile | WantContacts):
            release = want.collection if isinstance(want, WantFile) else ""
            if refusal := self._releases.follower_refusal(invitation, release):
                self._refuse("not-invited")
                await _abort(context, grpc.StatusCode.PERMISSION_DENIED, refusal)
            if refusal is not None:
                async for chunk in self._for_follower(want, invitation):
                    yield chunk
                return
        # These are for members. Deltas of committed cuts are also for holders of an invitation.
        if isinstance(want, WantDelta | WantFile):
            raise _NotHereError
        with_deltas = isinstance(want, WantDeltaLog)
        if reason := self._backend.download_refusal(invitation, with_deltas=with_deltas):
            if (substitute := self._backend.genesis.for_strangers) is None:
                # The caller can still download the whole checkpoint.
                raise _NotHereError
            self._refuse("not-invited")
            if isinstance(want, WantGenesis) and not invitation:
                yield make_genesis_header(substitute)
            await _abort(context, grpc.StatusCode.PERMISSION_DENIED, reason)
        async for chunk in super()._answer(want, context):
            yield chunk

    async def _for_follower(self, want: Want, invitation: bytes) -> AsyncIterator[_Part]:
        if not isinstance(want, WantFile):
            yield make_contacts(self._backend.contacts())
            return
        try:
            async with aclosing(_found(self._releases).read_release(invitation, want.name)) as file:
                async for data in file:
                    yield data
        except PeerError:
            raise _NotHereError from None


class Server:
    """The three listeners of one node."""

    def __init__(
        self,
        backend: Backend,
        links: Links,
        meters: Meters,
        services: Services | None = None,
        token: str = "",
    ) -> None:
        """`token` gives a caller of the inspection port whole replies."""
        services = services or Services()
        self._admitted = links.admitted
        self.gate = gate = Gate(links.admitted, meters)
        self._members = grpc.aio.server(
            options=SERVER_OPTIONS,
            maximum_concurrent_rpcs=CONCURRENT_CALLS_MAX,
            interceptors=(gate, StrictServer(services.screens)),
        )
        self._newcomers = grpc.aio.server(
            options=JOIN_OPTIONS,
            maximum_concurrent_rpcs=JOIN_CALLS_MAX,
            interceptors=(StrictServer(),),
        )
        self._local = grpc.aio.server(
            options=SERVER_OPTIONS, maximum_concurrent_rpcs=CONCURRENT_CALLS_MAX
        )
        mesh = MeshServicer(backend, links, meters, gate, services.files)
        mesh_pb2_grpc.add_MeshServicer_to_server(mesh, self._members)
        join = JoinServicer(backend, links, meters, gate, services.files)
        mesh_pb2_grpc.add_MeshServicer_to_server(join, self._newcomers)
        look = LookServicer(backend.address_of, links.admitted, gate, links.proxy)
        add_LookServicer_to_server(look, self._members)
        add_CarryServicer_to_server(CarryServicer(links.nat_relay, gate), self._members)
        services.add_to(self._members, gate)
        for_members = InspectServicer(
            backend.status_for_others, backend.brief_status, backend.explain
        )
        add_InspectServicer_to_server(for_members, self._members)
        add_InspectServicer_to_server(services.inspector(backend, token), self._local)
        self._health = HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._local)
        self._inspect = inspect_pb2.DESCRIPTOR.services_by_name["Inspect"].full_name
        self._started: list[grpc.aio.Server] = []
        self._later: list[asyncio.Task[None]] = []
        reflection.enable_server_reflection(
            (
                self._inspect,
                health_pb2.DESCRIPTOR.services_by_name["Health"].full_name,
                reflection.SERVICE_NAME,
            ),
            self._local,
        )

    async def start(self, listen: str, *, join: str = "", inspect: str = "") -> None:
        """Listen for members and, at the addresses given, for joining nodes and this machine.

        An address that this machine does not have yet is tried again until it does: the network
        may come later. Raises UserError if a port is taken.
        """
        await self._listen(self._members, "listen", listen, self._admitted.mutual_credentials)
        if join:
            await self._listen(self._newcomers, "join", join, self._admitted.join_credentials)
        if inspect:
            await self._listen(self._local, "inspect", inspect, None)
        for service in ("", self._inspect):
            await self._health.set(service, health_pb2.HealthCheckResponse.SERVING)

    async def _listen(
        self,
        server: grpc.aio.Server,
        setting: str,
        address: str,
        credentials: Callable[[], grpc.ServerCredentials] | None,
    ) -> None:
        async def attempt() -> bool:
            try:
                if credentials is None:
                    server.add_insecure_port(address)
                else:
                    # Credentials can be used for only one attempt.
                    server.add_secure_port(address, credentials())
            except RuntimeError:
                return False
            await server.start()
            self._started.append(server)
            return True

        async def keep_trying() -> None:
            while True:
                await asyncio.sleep(LISTEN_AGAIN_S)
                if await asyncio.to_thread(try_port, address) is Port.FREE and await attempt():
                    log.info("node.listens-now", setting=setting, address=address)
                    return

        if await attempt():
            return
        if (why := await asyncio.to_thread(try_port, address)) not in MAY_PASS:
            await self.stop()
            raise UserError(
                f"cannot listen on {address}: the port is in use; stop the other process, or "
                f"change {setting} in the [node] section of node.toml"
            )
        log.warning("node.cannot-listen", setting=setting, address=address, why=why.value)
        self._later.append(asyncio.create_task(keep_trying(), name=f"listen {address}"))

    async def stop(self) -> None:
        """Report NOT_SERVING to health checks, then close."""
        for task in self._later:
            task.cancel()
        await self._health.enter_graceful_shutdown()
        await asyncio.gather(*(server.stop(grace=0.5) for server in self._started))
        self._started.clear()
