"""Graceful leaving: wait until other members have enough copies of what this node keeps.

Copies are fetched by the members responsible for them (retention.py), never pushed. So a leaving
node asks the others to stop counting on it, keeps serving, and polls them until each piece has r
copies elsewhere. The request expires after LEAVING_S seconds, so an operator who aborts has nothing
to undo.

The operator's command does this with the node's own key (membership/governance.py); the node only
has to be running.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import compress
from typing import TYPE_CHECKING

import grpc

from shoal.consensus.quorum import faults
from shoal.gossip.chunks.placement import copies, holders
from shoal.node.common.errors import PeerError
from shoal.node.common.proxy import Proxy
from shoal.node.common.signals import scaled
from shoal.node.identity.certificates import issue_leaf
from shoal.node.identity.identity import Identity
from shoal.node.network import transfers
from shoal.node.network.channels import open_channel
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.links import Links
from shoal.node.replication.archive import Archive
from shoal.node.replication.retention import DELTA_LOG, Piece
from shoal.proto.mesh_pb2 import FarewellRequest

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub

REMINDER_S = 30.0
LOOK_S = 1.0
ASK_TIMEOUT_S = 5.0


def leaving(links: Links) -> frozenset[bytes]:
    """The members that have announced their departure within the last LEAVING_S seconds."""
    now = asyncio.get_running_loop().time()
    return frozenset(peer for peer, known in links.peers.items() if now < known.leaving_until)


@dataclass(frozen=True, slots=True)
class Estate:
    """What a leaving node has to hand over.

    pieces: the retained ones in its archive; manifests: the chunk addresses of their heights;
    others: the other members and their addresses; copies: r.
    """

    pieces: frozenset[Piece]
    manifests: Mapping[int, tuple[bytes, ...]]
    others: Mapping[bytes, str]
    copies: int


@dataclass(frozen=True, slots=True)
class Outstanding:
    """pieces: without enough copies elsewhere; silent: members that did not answer."""

    pieces: int
    silent: frozenset[bytes]


def outstanding(estate: Estate, reported: Mapping[bytes, Collection[Piece]]) -> Outstanding:
    """Return what is left to hand over; reported: the pieces that each member reported.

    If there are fewer than r other members, all of them need a copy.
    """
    silent = frozenset(estate.others.keys() - reported.keys())
    wanted = min(estate.copies, len(estate.others))
    kept = Counter(piece for pieces in reported.values() for piece in set(pieces))
    return Outstanding(sum(kept[piece] < wanted for piece in estate.pieces), silent)


def heights_to_ask(estate: Estate, members: Collection[bytes]) -> dict[bytes, set[int]]:
    """Return which of `members` may take over pieces, and of which heights.

    That is twice as many as keep a piece, since the members' views of who is present may differ.
    """
    heights: dict[bytes, set[int]] = defaultdict(set)
    for piece in estate.pieces:
        for member in holders(piece.key, members, 2 * estate.copies):
            heights[member].add(piece.height)
    return heights


def estate_of(
    holdings: Archive, heights: Collection[int], *, others: Mapping[bytes, str], validators: int
) -> Estate:
    """Read what this node's disk has of these heights (blocks)."""
    manifests, held = holdings.pieces(heights)
    # Pieces of unknown heights cannot be handed over.
    pieces = frozenset(piece for piece in held if piece.height in manifests)
    return Estate(pieces, manifests, others, copies(faults(validators)))


async def hand_over(
    estate: Estate,
    *,
    identity: Identity,
    mesh_id: bytes,
    limit_s: float,
    report: Callable[[Outstanding], None],
    proxy: Proxy | None = None,
) -> Outstanding:
    """Send farewells, then wait until nothing is outstanding, or for `limit_s` seconds.

    report: called after each poll. Returns what is left.
    """
    loop = asyncio.get_running_loop()
    leaf = issue_leaf(identity, time.time())
    async with AsyncExitStack() as stack:
        stubs = {}
        for member, address in estate.others.items():
            channel = open_channel(address, member, leaf, proxy=proxy)
            stubs[member] = strict_stub(await stack.enter_async_context(channel))
        give_up_at, say_at = loop.time() + limit_s, loop.time()
        asked: dict[bytes, dict[int, tuple[bytes, ...]]] = {}
        while True:
            if loop.time() >= say_at:
                knows = await asyncio.gather(*(_send_farewell(stub) for stub in stubs.values()))
                say_at = loop.time() + REMINDER_S
                # Members that still count on this node may delete their copies.
                notified = list(compress(stubs, knows))
                heights = heights_to_ask(estate, notified)
                asked = {m: {h: estate.manifests[h] for h in heights.get(m, ())} for m in notified}
            answers = await asyncio.gather(
                *(_holdings(stubs[member], mesh_id, each) for member, each in asked.items())
            )
            reported = {
                member: held
                for member, held in zip(asked, answers, strict=True)
                if held is not None
            }
            left = outstanding(estate, reported)
            report(left)
            if not left.pieces or loop.time() >= give_up_at:
                return left
            await asyncio.sleep(min(scaled(LOOK_S, len(stubs)), REMINDER_S))


async def _send_farewell(stub: "Stub") -> bool:
    try:
        await stub.Farewell(FarewellRequest(), timeout=ASK_TIMEOUT_S)
    except grpc.aio.AioRpcError:
        return False
    return True


async def _holdings(
    stub: "Stub", mesh_id: bytes, manifests: Mapping[int, tuple[bytes, ...]]
) -> set[Piece] | None:
    """Ask a member which pieces of these heights it holds; None without an answer."""
    found: set[Piece] = set()
    for height, addresses in manifests.items():
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                held = await transfers.fetch_holdings(stub, mesh_id, height, addresses)
        except transfers.NotHeld:
            continue
        except (TimeoutError, transfers.FetchFailed, PeerError):
            return None
        found |= {Piece(height, address) for address in held.addresses}
        if held.delta_log:
            found.add(Piece(height, DELTA_LOG))
    return found
