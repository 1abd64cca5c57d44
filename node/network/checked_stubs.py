"""Validate every message from a peer before protobuf parses it, in servers and clients.

gRPC deserialises messages before anything else sees them. So the screens of link_messages.py and
transfer_messages.py replace its deserialisers: with an interceptor in the server, and with a
channel in the client. A refused message is delivered as a PeerError, which `sound` raises.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import grpc

from shoal.node.network.dial_back_messages import LOOKS
from shoal.node.network.limited_channel import method_at, screened
from shoal.node.network.link_messages import FRAMES
from shoal.node.network.message_screen import Screen
from shoal.node.network.nat_relay_messages import PIECES, WAITS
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

_OF_MESH: tuple[Screen[Any], ...] = FRAMES, FETCHES, JOINS, FAREWELLS, RECALLS
_SCREENS: tuple[Screen[Any], ...] = (*_OF_MESH, LOOKS, PIECES, WAITS)


class StrictServer(grpc.aio.ServerInterceptor):
    """Validates the requests to the services Mesh, Look and Carry, and to those of `added`."""

    def __init__(self, added: Iterable[Screen[Any]] = ()) -> None:
        self._screens = {each.descriptor: each for each in (*_SCREENS, *added)}

    async def intercept_service(self, continuation: Any, details: Any) -> Any:
        """Return the method's handler with another deserialiser."""
        handler = await continuation(details)
        if handler is None:
            return None
        if screen := self._screens.get(method_at(details.method).input_type):
            return handler._replace(request_deserializer=screen.receive)
        return handler


def strict_stub(channel: grpc.aio.Channel) -> MeshAsyncStub:
    """A client of Mesh that validates every reply."""
    return MeshStub(screened(channel, FRAMES, CHUNKS, RECALL_REPLIES))
