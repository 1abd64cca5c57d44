"""Graceful leaving: wait until other members have enough copies of what this node keeps.

Copies are fetched by the members responsible for them (retention.py), never pushed. So a leaving
node asks the others to stop counting on it, keeps serving, and polls them until each checkpoint has
r copies elsewhere. The request expires after LEAVING_S seconds, so an operator who aborts has
nothing to undo.

The operator's command does this with the node's own key (membership/governance.py); the node only
has to be running.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import compress
from typing import TYPE_CHECKING

import grpc

from shoal.consensus.quorum import faults
from shoal.gossip.chunks.placement import copies
from shoal.node.common.errors import PeerError
from shoal.node.common.proxy import Proxy
from shoal.node.common.signals import scaled
from shoal.node.identity.certificates import issue_leaf
from shoal.node.identity.identity import Identity
from shoal.node.network import transfers
from shoal.node.network.channels import open_channel
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.links import Links
from shoal.node.replication.archive import Archive, Copy
from shoal.node.replication.retention import keepers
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

    checkpoints: the archived ones that it has; others: the other members and their addresses;
    copies: r.
    """

    checkpoints: Collection[Copy]
    others: Mapping[bytes, str]
    copies: int


@dataclass(frozen=True, slots=True)
class Outstanding:
    """checkpoints: without enough copies elsewhere; silent: members that did not answer."""

    checkpoints: int
    silent: frozenset[bytes]


def outstanding(estate: Estate, reported: Mapping[bytes, Collection[int]]) -> Outstanding:
    """Return what is left to hand over; reported: the heights that each member reported.

    If there are fewer than r other members, all of them need a copy.
    """
    silent = frozenset(estate.others.keys() - reported.keys())
    wanted = min(estate.copies, len(estate.others))
    kept = Counter(height for heights in reported.values() for height in set(heights))
    return Outstanding(sum(kept[each.height] < wanted for each in estate.checkpoints), silent)


def estate_of(
    holdings: Archive, heights: Collection[int], *, others: Mapping[bytes, str], validators: int
) -> Estate:
    """Read what this node's disk has of these heights (blocks)."""
    checkpoints = [*filter(None, map(holdings.copy_of, heights))]
    return Estate(checkpoints, others, copies(faults(validators)))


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
        asked: dict[bytes, list[Copy]] = {}
        while True:
            if loop.time() >= say_at:
                knows = await asyncio.gather(*(_send_farewell(stub) for stub in stubs.values()))
                say_at = loop.time() + REMINDER_S
                # Members that still count on this node may delete their copies.
                asked = {member: [] for member in compress(stubs, knows)}
                for each in estate.checkpoints:
                    # Twice as many as keep it, since their views of who is present may differ.
                    for member in keepers(each.height, asked)[: 2 * estate.copies]:
                        asked[member].append(each)
            answers = await asyncio.gather(
                *(confirmed(stubs[member], mesh_id, each) for member, each in asked.items())
            )
            reported = {
                member: held
                for member, held in zip(asked, answers, strict=True)
                if held is not None
            }
            left = outstanding(estate, reported)
            report(left)
            if not left.checkpoints or loop.time() >= give_up_at:
                return left
            await asyncio.sleep(min(scaled(LOOK_S, len(stubs)), REMINDER_S))


async def _send_farewell(stub: Stub) -> bool:
    try:
        await stub.Farewell(FarewellRequest(), timeout=ASK_TIMEOUT_S)
    except grpc.aio.AioRpcError:
        return False
    return True


async def confirmed(stub: Stub, mesh_id: bytes, checkpoints: Collection[Copy]) -> set[int] | None:
    """Ask a member which of these checkpoints it has whole; None without a valid answer."""
    found = set()
    for height, addresses, has_deltas in checkpoints:
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                held = await transfers.fetch_holdings(stub, mesh_id, height, addresses)
        except transfers.NotHeld:
            continue
        except TimeoutError, transfers.FetchFailed, PeerError:
            return None
        if held.addresses.issuperset(addresses) and (held.delta_log or not has_deltas):
            found.add(height)
    return found
