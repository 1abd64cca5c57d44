"""Validate every message from a peer before protobuf parses it, in servers and clients.

gRPC deserialises messages before anything else sees them. So the screens of link_messages.py and
transfer_messages.py replace its deserialisers: with an interceptor in the server, and with a
channel in the client. A refused message is delivered as a PeerError, which `sound` raises.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeAlias

import grpc

from shoal.node.network import job_messages
from shoal.node.network.dial_back_messages import BACK, LOOKS
from shoal.node.network.limited_channel import StrictChannel
from shoal.node.network.link_messages import FRAMES
from shoal.node.network.message_screen import Screen
from shoal.node.network.nat_relay_messages import CONNECT, PIECES, WAIT, WAITS
from shoal.node.network.transfer_messages import (
    CHUNKS,
    FAREWELLS,
    FETCHES,
    JOINS,
    RECALL_REPLIES,
    RECALLS,
)
from shoal.proto.mesh_pb2_grpc import MeshStub

if TYPE_CHECKING:
    from shoal.proto.mesh_pb2_grpc import MeshAsyncStub

Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
_LINK, _FETCH, _JOIN, _FAREWELL, _RECALL = (
    f"/shoal.v1.Mesh/{name}" for name in ("Link", "Fetch", "Join", "Farewell", "Recall")
)
_REQUESTS: dict[str, Screen[Any]] = {
    _LINK: FRAMES,
    _FETCH: FETCHES,
    _JOIN: JOINS,
    _FAREWELL: FAREWELLS,
    _RECALL: RECALLS,
    BACK: LOOKS,
    CONNECT: PIECES,
    WAIT: WAITS,
    **job_messages.REQUESTS,
}


class StrictServer(grpc.aio.ServerInterceptor):
    """Validates the requests to the services Mesh, Look, Carry and Jobs."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable["Handler | None"]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> "Handler | None":
        """Return the method's handler with another deserialiser."""
        handler: Any = await continuation(handler_call_details)
        if handler is not None and (screen := _REQUESTS.get(handler_call_details.method)):
            handler = handler._replace(request_deserializer=screen.receive)
        checked: Handler | None = handler
        return checked


def strict_stub(channel: grpc.aio.Channel) -> "MeshAsyncStub":
    """A client of Mesh that validates every reply."""
    strict: Any = StrictChannel(channel, {_LINK: FRAMES, _FETCH: CHUNKS, _RECALL: RECALL_REPLIES})
    stub: MeshAsyncStub = MeshStub(strict)
    return stub
