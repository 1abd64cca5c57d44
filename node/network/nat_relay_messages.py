"""Messages of the service `Carry` (proto/carry.proto), checked before they are parsed."""

from typing import TYPE_CHECKING, Any

import grpc

from shoal.node.network.limited_channel import StrictChannel
from shoal.node.network.message_screen import Screen
from shoal.proto.carry_pb2 import Piece, Summons, WaitRequest
from shoal.proto.carry_pb2_grpc import CarryStub

if TYPE_CHECKING:
    from shoal.proto.carry_pb2_grpc import CarryAsyncStub

    # The type for other modules, which need no generated code.
    Stub = CarryAsyncStub

__all__ = ["Piece", "Summons", "WaitRequest", "nat_relay_stub"]

WAIT, CONNECT = "/shoal.v1.Carry/Wait", "/shoal.v1.Carry/Connect"
DATA_BYTES_MAX = 64 * 1024
WAITS = Screen(WaitRequest, WaitRequest.FromString, bytes_max=16)
SUMMONS = Screen(Summons, Summons.FromString, bytes_max=64)
PIECES = Screen(Piece, Piece.FromString, bytes_max=DATA_BYTES_MAX + 64)


def nat_relay_stub(channel: grpc.aio.Channel) -> "CarryAsyncStub":
    """A client of Carry that validates every reply."""
    strict: Any = StrictChannel(channel, {WAIT: SUMMONS, CONNECT: PIECES})
    stub: CarryAsyncStub = CarryStub(strict)
    return stub
