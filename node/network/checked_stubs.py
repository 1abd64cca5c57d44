"""Validate every message from a peer before protobuf parses it, in servers and clients.

gRPC deserialises messages before anything else sees them. So the screens of link_messages.py and
transfer_messages.py replace its deserialisers: with an interceptor in the server, and with a
channel in the client. A refused message is delivered as a PeerError, which `sound` raises.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeAlias

import grpc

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
_UNARY: dict[str, Screen[Any]] = {
    _JOIN: JOINS,
    _FAREWELL: FAREWELLS,
    _RECALL: RECALLS,
    BACK: LOOKS,
}


class StrictServer(grpc.aio.ServerInterceptor):
    """Validates the requests to the services Mesh, Look and Carry."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable["Handler | None"]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> "Handler | None":
        """Return the method's handler with another deserialiser."""
        handler: Any = await continuation(handler_call_details)
        method = handler_call_details.method if handler is not None else ""
        if method == _LINK:
            return grpc.stream_stream_rpc_method_handler(
                handler.stream_stream, FRAMES.receive, handler.response_serializer
            )
        if method == _FETCH:
            return grpc.unary_stream_rpc_method_handler(
                handler.unary_stream, FETCHES.receive, handler.response_serializer
            )
        if method == CONNECT:
            return grpc.stream_stream_rpc_method_handler(
                handler.stream_stream, PIECES.receive, handler.response_serializer
            )
        if method == WAIT:
            return grpc.unary_stream_rpc_method_handler(
                handler.unary_stream, WAITS.receive, handler.response_serializer
            )
        if method in _UNARY:
            return grpc.unary_unary_rpc_method_handler(
                handler.unary_unary, _UNARY[method].receive, handler.response_serializer
            )
        other: Handler | None = handler
        return other


def strict_stub(channel: grpc.aio.Channel) -> "MeshAsyncStub":
    """A client of Mesh that validates every reply."""
    strict: Any = StrictChannel(channel, {_LINK: FRAMES, _FETCH: CHUNKS, _RECALL: RECALL_REPLIES})
    stub: MeshAsyncStub = MeshStub(strict)
    return stub
