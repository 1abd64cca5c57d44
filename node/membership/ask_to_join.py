"""Send a join request to the members of a mesh."""

import asyncio
from collections.abc import Iterable, Sequence

import grpc
import structlog

from shoal.consensus.ledger.admission import NEEDS_APPROVAL
from shoal.node.common.proxy import Proxy
from shoal.node.network.channels import open_channel
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.links import Links
from shoal.proto.mesh_pb2 import JoinRequest

log = structlog.get_logger()

# Includes the TLS handshake, which takes seconds on a busy machine.
TIMEOUT_S = 10.0


async def ask_to_join(
    contacts: Sequence[tuple[bytes, str]], operation: bytes, proxy: Proxy | None = None
) -> list[str]:
    """Send a signed Join to the contacts until one accepts; membership begins once it is ordered.

    `contacts` has the IDs and addresses of join ports. Returns the replies: a reason for each
    refusal, followed by "" if one accepted.
    """
    replies: list[str] = []
    for peer, address in contacts:
        try:
            async with open_channel(address, peer, None, proxy=proxy) as channel:
                request = JoinRequest(operation=operation)
                reply = await strict_stub(channel).Join(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            why = proxy.explain(error.details() or "", address) if proxy else error.code().name
            log.info("join.unanswered", address=address, why=why)
            continue
        if reply.accepted:
            return [*replies, ""]
        replies.append(reply.reason)
        if reply.reason != NEEDS_APPROVAL:
            log.warning("join.refused", address=address, why=reply.reason)
    return replies


async def pass_on(operation: bytes, members: Iterable[bytes], links: Links) -> None:
    """As a member, show a newcomer's request to those of these members that are linked."""
    request, linked = JoinRequest(operation=operation), {*members} & {*links.connected}
    calls = (links.stub(each).Join(request, timeout=TIMEOUT_S) for each in linked)
    await asyncio.gather(*calls, return_exceptions=True)
