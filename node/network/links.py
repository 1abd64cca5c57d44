"""Links to neighbours: one long-lived bidirectional stream each, authenticated by both keys.

Either side may dial. The one with the smaller id dials at once and the other after a delay, so that
two nodes that start together normally end up with one stream; a second one is harmless, because
every message may arrive twice. Queued consensus messages are sent before gossip (send_queue.py).

TLS has authenticated the peer before the first frame (admitted_peers.py, authorization.py),
and the link's own handshake must name the same node. A link ends when its peer is no longer a
member, or when the leaf that it was made with is too old.
"""

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import grpc
import structlog

from shoal.consensus.recall import SeenVotes
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.boots import PROOF_METADATA, Boots
from shoal.node.identity.certificates import Presented
from shoal.node.identity.identity import Identity, link_proof_bytes, short, verify
from shoal.node.network.channels import Channels
from shoal.node.network.link_messages import (
    PROTOCOL_VERSION,
    Frame,
    Hello,
    LinkMessage,
    Ping,
    Pong,
    Proof,
    kind_of,
    make_frame,
    parse_frame,
)
from shoal.node.network.message_screen import sound
from shoal.node.network.nat_relay import NatRelay
from shoal.node.network.peer_limits import PeerLimits
from shoal.node.network.peer_record import PeerRecord
from shoal.node.network.send_queue import SendQueue
from shoal.node.network.tls_probe import Sight, sight_of
from shoal.node.network.tunnels import Tunnels, is_tunnel

if TYPE_CHECKING:
    from shoal.proto.mesh_pb2_grpc import MeshAsyncStub

log = structlog.get_logger()

M = TypeVar("M", Hello, Proof)

HANDSHAKE_TIMEOUT_S = 5.0
# Every link is pinged this often if silent, and occasionally to measure its round trip.
PING_INTERVAL_S = 2.0
MEASURE_INTERVAL_S = 20.0
SILENCE_MAX_S = 12.0
ANSWERS_S = 2.5 * PING_INTERVAL_S
BACKOFF_S = (0.1, 5.0)
POLITE_DELAY_S = 1.0
# The timeout after which a peer counts as unreachable at its address, and the first and longest
# pause before trying again. Generous, since a direct connection is better than a relayed one.
LOOK_S = 10.0
LOOK_PAUSE_S = (5.0, 60.0)
# Per peer; two are normal if both sides have dialled.
LINKS_MAX = 4


class Stream(Protocol):
    """Either end of a gRPC stream of frames: a client's call, or a servicer's context."""

    async def read(self) -> object:
        """Return the next Frame, or grpc.aio.EOF at the end."""

    async def write(self, frame: Frame, /) -> None:
        """Send a frame; waits while the peer does not read."""


@dataclass
class _Link:
    peer: bytes
    stream: Stream
    # When this link's leaf is replaced, in seconds since 1970.
    good_until: float
    # Set when the link must end, with a reason if the peer should get one.
    cut: asyncio.Future[str] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    queue: SendQueue = field(default_factory=SendQueue)
    heard_at: float = 0.0


class Links:
    """All links of this node."""

    def __init__(
        self,
        *,
        identity: Identity,
        mesh_id: bytes,
        address: str,
        listen: str,
        validators: Callable[[], Collection[bytes]],
        join_address: str = "",
        meters: Meters,
        boot: int,
        seen_votes: SeenVotes | None = None,
        admitted: AdmittedPeers,
        on_up: Callable[[bytes], None],
        on_down: Callable[[bytes], None],
        on_message: Callable[[bytes, LinkMessage], None],
    ) -> None:
        """boot: count of this key's starts; seen_votes: stores the boots of other members; address,
        join_address: where members and joining nodes dial this node; listen: where it accepts
        members.
        """
        self._identity = identity
        self._mesh_id = mesh_id
        self._address = address
        self._join_address = join_address
        self._meters = meters
        self.admitted = admitted
        self._on_up = on_up
        self._on_down = on_down
        self._on_message = on_message
        self.boots = Boots(identity, mesh_id, boot, seen_votes)
        self._links: dict[bytes, list[_Link]] = {}
        self._limits = PeerLimits()
        self._channels = Channels(admitted)
        admitted.watchers.append(self.refresh)
        self._dialers: dict[tuple[str, bytes], asyncio.Task[None]] = {}
        self._hurry = asyncio.Event()
        self.peers: dict[bytes, PeerRecord] = {}
        self.nat_relay = NatRelay(meters)
        self.tunnels = Tunnels(
            me=identity.node_id,
            listen=listen,
            nat_relay=self.nat_relay,
            dialled=self._dialled,
            preferred=validators,
            stub=lambda peer: self._channels.nat_relay_stub(peer, self.record(peer).address),
        )

    @property
    def connected(self) -> list[bytes]:
        """The neighbours with a link, sorted."""
        return sorted(self._links)

    def record(self, peer: bytes) -> PeerRecord:
        """Return the record of `peer`."""
        return self.peers.setdefault(peer, PeerRecord())

    def stub(self, peer: bytes, address: str = "") -> "MeshAsyncStub":
        """Return a client for `peer` on its long-lived channel, where it answered last.

        address: where to try if that is not known.
        """
        return self._channels.stub(peer, self._place(peer, address))

    def channel(self, peer: bytes) -> grpc.aio.Channel:
        """Return the same channel, for other services."""
        return self._channels.to(peer, self._place(peer))

    def _place(self, peer: bytes, address: str = "") -> str:
        record = self.record(peer)
        last = record.address if record.tunnel is not None else ""
        return record.tunnel or last or address or record.address

    def send(self, peer: bytes, message: LinkMessage) -> bool:
        """Queue `message` for `peer`; False if there is no link."""
        links = self._links.get(peer)
        if not links:
            return False
        links[0].queue.put(message)
        return True

    def send_all(self, peers: Iterable[bytes], message: LinkMessage) -> None:
        """Queue `message` for each of `peers` that has a link."""
        for peer in peers:
            self.send(peer, message)

    def dial(self, targets: Mapping[str, bytes]) -> None:
        """Keep links to exactly these addresses, each with the id that must answer there."""
        wanted = set(targets.items())
        for target in set(self._dialers) - wanted:
            self._dialers.pop(target).cancel()
        for address, expected in wanted - set(self._dialers):
            record = self.record(expected)
            if record.address != address:
                record.address, record.tunnel = address, None
            self._dialers[address, expected] = asyncio.create_task(
                self._dial_forever(address, expected), name=f"dial {address}"
            )

    def hurry(self) -> None:
        """Retry failed links soon, because peers may accept them now."""
        self._hurry.set()
        self._hurry = asyncio.Event()

    def refresh(self) -> None:
        """End links to former members, and links made with an old leaf."""
        now, ids = self.admitted.now(), self.admitted.ids
        for peer, links in self._links.items():
            for link in links:
                if not link.cut.done() and (peer not in ids or now >= link.good_until):
                    log.info("link.cut", peer=short(peer), member=peer in ids)
                    link.cut.set_result("" if peer in ids else "not-a-member")

    async def close(self) -> None:
        """Stop dialling and close every channel."""
        for task in self._dialers.values():
            task.cancel()
        await asyncio.gather(*self._dialers.values(), return_exceptions=True)
        self._dialers.clear()
        await self.tunnels.close()
        await self._channels.close()

    async def _dial_forever(self, address: str, peer: bytes) -> None:
        backoff_s = BACKOFF_S[0]
        if self._identity.node_id > peer:
            await asyncio.sleep(POLITE_DELAY_S)
        while True:
            if await self._dial_any_route(address, peer):
                backoff_s = BACKOFF_S[0]
            try:
                await asyncio.wait_for(self._hurry.wait(), backoff_s * random.uniform(0.8, 1.2))
                backoff_s = BACKOFF_S[0]
                await asyncio.sleep(backoff_s)
            except TimeoutError:
                backoff_s = min(backoff_s * 1.6, BACKOFF_S[1])

    async def _dial_any_route(self, address: str, peer: bytes) -> bool:
        """Dial a peer where it answered last, at the address, and through a relay.

        Returns whether there was a link.
        """
        record = self.record(peer)
        tunnel = await self.tunnels.open(peer) if self._links else ""
        for way in dict.fromkeys((record.tunnel or record.address, address, tunnel)):
            if peer in self._links:
                return False
            dial = self._dial_tunnel if is_tunnel(way) else self._dial_once
            if way and await dial(way, peer):
                return True
        return False

    async def _dial_tunnel(self, tunnel: str, peer: bytes) -> bool:
        """Hold a relayed link until the peer answers at its own address."""
        holding = asyncio.create_task(self._dial_once(tunnel, peer), name=f"tunnel {short(peer)}")
        looking = asyncio.create_task(self._look(peer, self.record(peer).address))
        try:
            await asyncio.wait((holding, looking), return_when=asyncio.FIRST_COMPLETED)
            return looking.done() or holding.result()
        finally:
            holding.cancel()
            looking.cancel()
            await asyncio.gather(holding, looking, return_exceptions=True)

    def _dialled(self) -> list[bytes]:
        """The neighbours that answer at their address."""
        return [peer for peer in self._links if self.record(peer).tunnel == ""]

    async def _look(self, peer: bytes, *addresses: str) -> None:
        """Return once a peer answers at one of these addresses; until then its tunnel is used."""
        record, pause_s = self.record(peer), LOOK_PAUSE_S[0]
        while True:
            for address in dict.fromkeys(addresses):
                sight = await sight_of(address, peer, self.admitted.now(), LOOK_S)
                if sight is Sight.ANSWERS:
                    record.address, record.tunnel = address, ""
                    return
            record.tunnel = await self.tunnels.open(peer)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, LOOK_PAUSE_S[1])

    async def _dial_once(self, address: str, peer: bytes) -> bool:
        """Hold one dialled link until it ends; returns whether it was established."""
        reached = False
        try:
            # Our leaf is replaced before it expires, and the link must end by then too.
            good_until = self.admitted.leaf.rotate_at
            call = self._channels.stub(peer, address).Link()
            try:
                await self._handshake(call, peer)
                reached = True
                record = self.record(peer)
                record.tunnel = address if is_tunnel(address) else ""
                record.address = record.address if record.tunnel else address
                await self._hold(_Link(peer, call, good_until))
            finally:
                call.cancel()
        except grpc.aio.AioRpcError as error:
            for key, value in error.trailing_metadata() or ():
                if key == PROOF_METADATA and isinstance(value, bytes):
                    self.boots.note_rival(value)
            self._note_failure(peer, address, f"{error.code().name}: {error.details()}")
        except PeerError as error:
            self._meters.rejected[error.reason] += 1
            self._note_failure(peer, address, str(error))
        except TimeoutError:
            self._note_failure(peer, address, "no answer in time")
        except asyncio.InvalidStateError as error:
            self._note_failure(peer, address, f"the stream ended: {error}")
        except asyncio.CancelledError:
            # Closing a channel cancels its calls, which must not end this task.
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            self._note_failure(peer, address, "this node closed the connection")
        return reached

    def _note_failure(self, peer: bytes, address: str, why: str) -> None:
        if is_tunnel(address):
            return  # The failure at the peer's own address is more informative.
        record = self.record(peer)
        if record.last_error != why:
            log.info("link.failed", peer=short(peer), why=why)
        record.last_error = why

    def blame(self, peer: bytes, reason: str) -> None:
        """Count an invalid message of a neighbour; too many of them end its links."""
        if self._limits.strike(peer, reason, asyncio.get_running_loop().time()):
            log.warning("peer.cut-off", peer=short(peer), why=reason)

    async def serve(
        self, stream: Stream, caller: Presented, proved: Callable[[], None] = lambda: None
    ) -> None:
        """Hold a link that a neighbour dialled, until it ends; raises PeerError to refuse it.

        caller: the id proved by TLS; proved: called once the handshake is complete.
        """
        stated = await self._handshake(stream, caller.node_id)
        if len(self._links.get(caller.node_id, ())) >= LINKS_MAX:
            raise PeerError(
                "too-many-links", f"{short(caller.node_id)} has too many open links to this node"
            )
        proved()
        # Whether a peer that dialled this node can be dialled too.
        known = self.record(caller.node_id)
        looking = asyncio.create_task(self._look(caller.node_id, stated, known.address))
        try:
            await self._hold(_Link(caller.node_id, stream, caller.not_after))
        finally:
            looking.cancel()

    async def _handshake(self, stream: Stream, expected: bytes) -> str:
        """Prove both identities to each other; the peer must be `expected`. Returns its address."""
        nonce = secrets.token_bytes(32)
        mine = Hello(
            PROTOCOL_VERSION,
            self._mesh_id,
            self._identity.node_id,
            nonce,
            self._address,
            self._join_address,
        )
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await stream.write(make_frame(mine))
            theirs = _expect(Hello, await stream.read())
            if theirs.protocol != PROTOCOL_VERSION:
                raise PeerError(
                    "wrong-protocol",
                    f"the peer uses protocol version {theirs.protocol}, but this node uses "
                    f"{PROTOCOL_VERSION}; update the older one",
                )
            if theirs.mesh_id != self._mesh_id:
                raise PeerError(
                    "wrong-mesh", f"the peer belongs to mesh {theirs.mesh_id.hex()[:16]}"
                )
            if theirs.node_id == self._identity.node_id:
                raise PeerError(
                    "own-key",
                    "the peer uses this node's own key; either a copy of this node is running, or "
                    "this node connected to its own address",
                )
            if theirs.node_id != expected:
                proved = (
                    f"the TLS certificate belongs to {short(expected)}, but the peer claims to "
                    f"be {short(theirs.node_id)}"
                )
                raise PeerError("wrong-identity", proved)
            if not self.admitted.admits(theirs.node_id):
                raise PeerError(
                    "not-a-member", f"{short(theirs.node_id)} is not a member of this mesh"
                )
            self._limits.require_welcome(theirs.node_id, asyncio.get_running_loop().time())
            signed = link_proof_bytes(
                self._mesh_id, self._identity.node_id, theirs.node_id, theirs.nonce
            )
            await stream.write(make_frame(Proof(self._identity.sign(signed), self.boots.own)))
            proof = _expect(Proof, await stream.read())
        claim = link_proof_bytes(self._mesh_id, theirs.node_id, self._identity.node_id, nonce)
        if not verify(theirs.node_id, claim, proof.signature):
            raise PeerError("bad-signature", "the peer's handshake signature is invalid")
        answers = self._answers(theirs.node_id)
        if self.boots.check(theirs.node_id, proof.boot, answers=answers):
            for link in self._links.get(theirs.node_id, ()):
                if not link.cut.done():
                    link.cut.set_result("")
        record = self.record(theirs.node_id)
        record.join_address = theirs.join_address
        record.address = record.address or theirs.address
        return theirs.address

    def _answers(self, peer: bytes) -> bool:
        """Whether something has just arrived on a link; it is pinged when silent."""
        now = asyncio.get_running_loop().time()
        return any(now - link.heard_at < ANSWERS_S for link in self._links.get(peer, ()))

    async def _hold(self, link: _Link) -> None:
        loop = asyncio.get_running_loop()
        link.heard_at = loop.time()
        self._links.setdefault(link.peer, []).append(link)
        record = self.record(link.peer)
        record.state, record.last_error = "connected", ""
        if len(self._links[link.peer]) == 1:
            log.info("link.up", peer=short(link.peer))
            self._on_up(link.peer)
        tasks = [
            asyncio.create_task(work, name=f"link {short(link.peer)}")
            for work in (self._read(link), self._write(link), self._watch(link))
        ]
        try:
            ends: list[asyncio.Future[Any]] = [*tasks, link.cut]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if link.cut.done() and link.cut.result():
                raise PeerError(link.cut.result(), f"{short(link.peer)} is no longer a member")
            for task in tasks:
                if task.done():
                    task.result()
        finally:
            for task in tasks:
                task.cancel()
            self._drop(link)
            # A cancellation here must propagate, or the dialling task would never end.
            await asyncio.gather(*tasks, return_exceptions=True)

    def _drop(self, link: _Link) -> None:
        links = self._links[link.peer]
        links.remove(link)
        if not links:
            del self._links[link.peer]
            self.record(link.peer).state = "unreachable"
            log.info("link.down", peer=short(link.peer))
            self._on_down(link.peer)

    async def _read(self, link: _Link) -> None:
        record = self.record(link.peer)
        loop = asyncio.get_running_loop()
        while isinstance(read := await link.stream.read(), Frame | PeerError):
            link.heard_at = loop.time()
            self.boots.rival = None  # This peer, at least, does not refuse it.
            try:
                frame = sound(read)
                size = frame.ByteSize()
                record.received_bytes += size
                self._meters.received_bytes[kind_of(frame)] += size
                message = parse_frame(frame)
                wait_s = self._limits.spend(link.peer, message, size, link.heard_at)
                if isinstance(message, Ping):
                    link.queue.put(Pong(message.stamp))
                elif isinstance(message, Pong):
                    record.round_trip_ms = max(0.0, (_now_us() - message.stamp) / 1000)
                else:
                    self._on_message(link.peer, message)
            except PeerError as error:
                self._meters.rejected[error.reason] += 1
                self.blame(link.peer, error.reason)
                self._limits.require_welcome(link.peer, link.heard_at)
            else:
                if wait_s > 0:
                    await asyncio.sleep(wait_s)

    async def _write(self, link: _Link) -> None:
        record = self.record(link.peer)
        while True:
            frame = await link.queue.take()
            await link.stream.write(frame)
            size = frame.ByteSize()
            record.sent_bytes += size
            self._meters.sent_bytes[kind_of(frame)] += size

    async def _watch(self, link: _Link) -> None:
        loop = asyncio.get_running_loop()
        asked_at = -MEASURE_INTERVAL_S
        while (silence_s := (now := loop.time()) - link.heard_at) < SILENCE_MAX_S:
            if silence_s >= PING_INTERVAL_S or now - asked_at >= MEASURE_INTERVAL_S:
                link.queue.put(Ping(_now_us()))
                asked_at = now
            await asyncio.sleep(PING_INTERVAL_S)
        raise PeerError("silent", f"the peer has sent nothing for {SILENCE_MAX_S:.0f} s")


def _now_us() -> int:
    # uvloop's clock only counts whole milliseconds, more than a round trip over loopback.
    return time.monotonic_ns() // 1000


def _expect(kind: type[M], read: object) -> M:
    if not isinstance(read, Frame | PeerError):
        raise PeerError("handshake", "the other side closed the stream")
    message = parse_frame(sound(read))
    if not isinstance(message, kind):
        raise PeerError(
            "handshake",
            f"the peer sent a {type(message).__name__} message during the handshake; "
            f"expected {kind.__name__}",
        )
    return message
