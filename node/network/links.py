"""Links to neighbours: one long-lived bidirectional stream each, authenticated by both keys.

Either side may dial. The one with the smaller id dials at once and the other after a delay, so that
two nodes that start together normally end up with one stream; a second one is harmless, because
every message may arrive twice. link.py runs a link once it is established.

TLS has authenticated the peer before the first frame (admitted_peers.py, authorization.py),
and the link's own handshake must name the same node. A link ends when its peer is no longer a
member, or when the leaf that it was made with is too old.
"""

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import grpc
import structlog

from shoal.consensus.recall import SeenVotes
from shoal.node.common.cancellation import cancel_and_wait, raise_if_cancelled
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.common.proxy import Proxy
from shoal.node.common.signals import Signal
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.boots import PROOF_METADATA, Boots
from shoal.node.identity.certificates import Presented
from shoal.node.identity.identity import Identity, link_proof_bytes, short, verify
from shoal.node.network.channels import Channels
from shoal.node.network.link import Link, Stream
from shoal.node.network.link_messages import (
    PROTOCOL_VERSION,
    Frame,
    Hello,
    KeyProof,
    LinkMessage,
    make_frame,
    parse_frame,
)
from shoal.node.network.message_screen import sound
from shoal.node.network.nat_relay import NatRelay
from shoal.node.network.peer_limits import PeerLimits
from shoal.node.network.peer_record import PeerRecord
from shoal.node.network.small_deltas import LoadDelta, SmallDeltas
from shoal.node.network.tls_probe import Sight, sight_of
from shoal.node.network.tunnels import Tunnels, is_tunnel

if TYPE_CHECKING:
    from shoal.proto.mesh_pb2_grpc import MeshAsyncStub

log = structlog.get_logger()


class Timing(NamedTuple):
    """Times in seconds: for a handshake, between pings on a silent link, the longest pause between
    dials, and how long dials must have failed before a relay is tried."""

    handshake_s: float
    ping_s: float
    backoff_max_s: float
    relay_after_s: float


PING_INTERVAL_S, LARGE_PING_INTERVAL_S = 2.0, 60.0
SMALL_MESH = Timing(handshake_s=10.0, ping_s=PING_INTERVAL_S, backoff_max_s=5.0, relay_after_s=0.0)
# Most links of a large mesh are idle, and most failed dials are of members that are slow or dead.
LARGE_MESH = Timing(
    handshake_s=20.0, ping_s=LARGE_PING_INTERVAL_S, backoff_max_s=30.0, relay_after_s=15.0
)
ANSWERS_S = 2.5 * PING_INTERVAL_S
# The first pause between dials. It is longer without any link, since no peer may accept this node
# yet, and many newcomers together would overload the members that have to admit them.
BACKOFF_S, ALONE_BACKOFF_S = 0.1, 0.5
POLITE_DELAY_S = 1.0
# The timeout after which a peer counts as unreachable at its address, and the first and longest
# pause before trying again. Generous, since a direct connection is better than a relayed one.
LOOK_S = 10.0
LOOK_PAUSE_S = (5.0, 60.0)
# Per peer; two are normal if both sides have dialled.
LINKS_MAX = 4


async def _no_delta(member: bytes, sequence: int, delta_id: bytes) -> None:
    return None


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
        proxy: Proxy | None = None,
        meters: Meters,
        boot: int,
        seen_votes: SeenVotes | None = None,
        admitted: AdmittedPeers,
        on_up: Callable[[bytes], None],
        on_down: Callable[[bytes], None],
        on_message: Callable[[bytes, LinkMessage], None],
        load_delta: LoadDelta = _no_delta,
        uses_relays: bool = True,
    ) -> None:
        """boot: count of this key's starts; seen_votes: stores the boots of other members; address,
        join_address: where members and joining nodes dial this node; listen: where it accepts
        members; load_delta: reads a delta that a peer requests over its link.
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
        self._load_delta = load_delta
        self._timing = SMALL_MESH
        self._keepalive: asyncio.TimerHandle | None = None
        self.boots = Boots(identity, mesh_id, boot, seen_votes)
        self._links: dict[bytes, list[Link]] = {}
        # For each linked peer: set when its last link has ended.
        self._ended: dict[bytes, asyncio.Event] = {}
        self._limits = PeerLimits()
        self.proxy = proxy
        self._channels = Channels(admitted, proxy)
        admitted.watchers.append(self.refresh)
        self._dialers: dict[tuple[str, bytes], asyncio.Task[None]] = {}
        self._hurry = asyncio.Event()
        # Where the last call to a member without a link has succeeded.
        self._routes: dict[tuple[bytes, str], str] = {}
        self.peers: dict[bytes, PeerRecord] = {}
        # Notified when a link comes or goes, a peer's route changes, or a peer says farewell.
        self.changed = Signal()
        self.nat_relay = NatRelay(meters)
        self.tunnels = Tunnels(
            me=identity.node_id,
            listen=listen,
            nat_relay=self.nat_relay,
            dialled=self._dialled,
            preferred=validators,
            stub=lambda peer: self._channels.nat_relay_stub(peer, self.record(peer).address),
            line=lambda peer: self._channels.line(peer, self.record(peer).address),
            is_enabled=uses_relays,
        )

    @property
    def connected(self) -> list[bytes]:
        """The neighbours with a link, sorted."""
        return sorted(self._links)

    def record(self, peer: bytes) -> PeerRecord:
        """Return the record of `peer`."""
        return self.peers.setdefault(peer, PeerRecord())

    def stub(self, peer: bytes, address: str = "", *, is_bulk: bool = False) -> MeshAsyncStub:
        """Return a client for `peer` on its long-lived channel, where it answered last.

        address: where to try if that is not known; is_bulk: whether it is for downloads.
        """
        return self._channels.stub(peer, self._place(peer, address), is_bulk=is_bulk)

    @asynccontextmanager
    async def reach(self, peer: bytes, address: str) -> AsyncIterator[MeshAsyncStub]:
        """Yield a client for downloads from any member, also one without a link or an open port."""
        if peer in self._links and self.record(peer).tunnel is not None:
            yield self.stub(peer, address, is_bulk=True)
            return
        if (route := self._routes.pop((peer, address), None)) is None:
            sight = await sight_of(address, peer, self.admitted.now(), LOOK_S, self.proxy)
            route = address if sight is Sight.ANSWERS else await self.tunnels.open(peer) or address
        yield self._channels.stub(peer, route, is_bulk=True)
        self._routes[peer, address] = route

    def channel(self, peer: bytes, address: str = "", *, is_bulk: bool = False) -> grpc.aio.Channel:
        """Return the same channel, for other services."""
        return self._channels.to(peer, self._place(peer, address), is_bulk=is_bulk)

    def _place(self, peer: bytes, address: str) -> str:
        record = self.record(peer)
        last = record.address if record.tunnel is not None else ""
        return record.tunnel or last or address or record.address

    def send(self, peer: bytes, message: LinkMessage) -> None:
        """Queue `message` for `peer` if there is a link."""
        if links := self._links.get(peer):
            links[0].send(message)

    def send_all(self, peers: Iterable[bytes], message: LinkMessage) -> None:
        """Queue `message` for each of `peers` that has a link."""
        for peer in peers:
            self.send(peer, message)

    def small_deltas(self, peer: bytes) -> SmallDeltas | None:
        """Return the downloader on a link to `peer`; None without a link."""
        usable = (link for link in self._links.get(peer, ()) if not link.is_cut)
        return next((link.deltas for link in usable), None)

    def dial(self, targets: Mapping[str, bytes], *, is_large: bool = False) -> None:
        """Keep links to exactly these addresses, each with the id that must answer there."""
        self._timing = LARGE_MESH if is_large else SMALL_MESH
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
                if not link.is_cut and (peer not in ids or now >= link.good_until):
                    log.info("link.cut", peer=short(peer), member=peer in ids)
                    left = PeerError("not-a-member", f"{short(peer)} is no longer a member")
                    link.cut(None if peer in ids else left)

    async def close(self) -> None:
        """Stop dialling and close every channel."""
        await cancel_and_wait(*self._dialers.values())
        self._dialers.clear()
        await self.tunnels.close()
        await self._channels.close()

    async def _dial_forever(self, address: str, peer: bytes) -> None:
        loop = asyncio.get_running_loop()
        backoff_s, linked_at = self._first_backoff_s(), loop.time()
        if self._identity.node_id > peer:
            await asyncio.sleep(POLITE_DELAY_S)
        while True:
            may_relay = loop.time() - linked_at >= self._timing.relay_after_s
            was_linked = await self._dial_any_route(address, peer, may_relay=may_relay)
            if peer in self._links:
                # The peer has dialled.
                await self._ended[peer].wait()
                was_linked = True
            if was_linked:
                backoff_s, linked_at = BACKOFF_S, loop.time()
            try:
                async with asyncio.timeout(backoff_s * random.uniform(0.8, 1.2)):
                    await self._hurry.wait()
                backoff_s = self._first_backoff_s()
                await asyncio.sleep(backoff_s)
            except TimeoutError:
                backoff_s = min(backoff_s * 1.6, self._timing.backoff_max_s)

    def _first_backoff_s(self) -> float:
        return BACKOFF_S if self._links else ALONE_BACKOFF_S

    async def _dial_any_route(self, address: str, peer: bytes, *, may_relay: bool) -> bool:
        """Dial a peer where it answered last, at the address, and through a relay.

        Returns whether there was a link.
        """
        record = self.record(peer)
        may_relay = may_relay and bool(self._links) and peer not in self._links
        tunnel = await self.tunnels.open(peer) if may_relay else ""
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
            await cancel_and_wait(holding, looking)

    def _dialled(self) -> list[bytes]:
        """The neighbours that answer at their address."""
        return [peer for peer in self._links if self.record(peer).tunnel == ""]

    async def _look(self, peer: bytes, *addresses: str) -> None:
        """Return once a peer answers at one of these addresses; until then its tunnel is used."""
        record, pause_s = self.record(peer), LOOK_PAUSE_S[0]
        while True:
            for address in dict.fromkeys(addresses):
                sight = await sight_of(address, peer, self.admitted.now(), LOOK_S, self.proxy)
                if sight is Sight.ANSWERS:
                    record.address, record.tunnel = address, ""
                    self.changed.notify()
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
                await self._hold(peer, call, good_until)
            finally:
                call.cancel()
        except grpc.aio.AioRpcError as error:
            for key, value in error.trailing_metadata() or ():
                if key == PROOF_METADATA and isinstance(value, bytes):
                    self.boots.note_rival(value)
            if not reached and error.code() is grpc.StatusCode.UNAVAILABLE:
                self._channels.give_up(peer, address)
            self._note_failure(peer, address, f"{error.code().name}: {error.details()}")
        except PeerError as error:
            self._meters.rejected[error.reason] += 1
            self._note_failure(peer, address, str(error))
        except TimeoutError:
            self._note_failure(peer, address, "no answer in time")
        except asyncio.InvalidStateError as error:
            self._note_failure(peer, address, f"the stream ended: {error}")
        except asyncio.CancelledError:
            raise_if_cancelled()
            self._note_failure(peer, address, "this node closed the connection")
        raise_if_cancelled()
        return reached

    def _note_failure(self, peer: bytes, address: str, why: str) -> None:
        if is_tunnel(address):
            return  # The failure at the peer's own address is more informative.
        record = self.record(peer)
        why = self.proxy.explain(why, address) if self.proxy else why
        if record.last_error != why:
            log.info("link.failed", peer=short(peer), why=why)
        record.last_error = why

    def blame(self, peer: bytes, reason: str) -> None:
        """Count an invalid message of a neighbour; too many of them end its links."""
        if self._limits.strike(peer, reason, asyncio.get_running_loop().time()):
            log.warning("peer.cut-off", peer=short(peer), why=reason)

    async def serve(self, stream: Stream, caller: Presented, proved: Callable[[], None]) -> None:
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
            await self._hold(caller.node_id, stream, caller.not_after)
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
        async with asyncio.timeout(self._timing.handshake_s):
            await stream.write(make_frame(mine))
            theirs = _expect(Hello, await stream.read())
            if theirs.protocol != PROTOCOL_VERSION:
                raise PeerError(
                    "wrong-protocol",
                    f"the peer uses protocol version {theirs.protocol}, but this node uses "
                    f"{PROTOCOL_VERSION}; upgrade all members to the same version of Shoal",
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
            await stream.write(make_frame(KeyProof(self._identity.sign(signed), self.boots.own)))
            proof = _expect(KeyProof, await stream.read())
        claim = link_proof_bytes(self._mesh_id, theirs.node_id, self._identity.node_id, nonce)
        if not verify(theirs.node_id, claim, proof.signature):
            raise PeerError("bad-signature", "the peer's handshake signature is invalid")
        answers = await self._still_answers(theirs.node_id, proof.boot)
        if self.boots.check(theirs.node_id, proof.boot, answers=answers):
            for link in self._links.get(theirs.node_id, ()):
                link.cut()
        record = self.record(theirs.node_id)
        record.join_address = theirs.join_address
        record.address = record.address or theirs.address
        return theirs.address

    async def _still_answers(self, peer: bytes, boot: bytes) -> bool:
        """Whether the peer's process that already has a link is still running."""
        links = self._links.get(peer, ())
        if links and not self._answers(peer) and boot != self.boots.newest(peer):
            # Silence on a link that is rarely pinged says nothing.
            for link in links:
                link.ping()
            await asyncio.sleep(PING_INTERVAL_S)
        return self._answers(peer)

    def _answers(self, peer: bytes) -> bool:
        """Whether something has just arrived on a link; it is pinged when silent."""
        now = asyncio.get_running_loop().time()
        return any(now - link.heard_at < ANSWERS_S for link in self._links.get(peer, ()))

    async def _hold(self, peer: bytes, stream: Stream, good_until: float) -> None:
        record = self.record(peer)
        record.state, record.last_error = "connected", ""
        link = Link(
            peer,
            stream,
            good_until=good_until,
            record=record,
            meters=self._meters,
            limits=self._limits,
            load_delta=self._load_delta,
        )
        link.check(self._timing.ping_s)
        self._links.setdefault(peer, []).append(link)
        if self._keepalive is None:
            self._schedule_keepalive()
        if len(self._links[peer]) == 1:
            log.info("link.up", peer=short(peer))
            self._ended[peer] = asyncio.Event()
            self._on_up(peer)
        self.changed.notify()
        try:
            await link.run(partial(self._received, peer), partial(self.blame, peer))
        finally:
            self._drop(link)

    def _received(self, peer: bytes, message: LinkMessage | None) -> None:
        self.boots.rival = None  # This peer, at least, does not refuse it.
        if message is not None:
            self._on_message(peer, message)

    def _drop(self, link: Link) -> None:
        links = self._links[link.peer]
        links.remove(link)
        if not links:
            del self._links[link.peer]
            self._ended.pop(link.peer).set()
            self.record(link.peer).state = "unreachable"
            self.record(link.peer).slowed_down()
            log.info("link.down", peer=short(link.peer))
            self._on_down(link.peer)
            self.changed.notify()

    def _schedule_keepalive(self) -> None:
        loop = asyncio.get_running_loop()
        self._keepalive = loop.call_later(self._timing.ping_s, self._check_links)

    def _check_links(self) -> None:
        """Check all links together, so that the node wakes up once."""
        self._keepalive = None
        for links in self._links.values():
            for link in links:
                link.check(self._timing.ping_s)
        if self._links:
            self._schedule_keepalive()


def _expect[M: (Hello, KeyProof)](kind: type[M], read: object) -> M:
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
