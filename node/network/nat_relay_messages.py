"""Messages of the service `Carry` (proto/carry.proto), checked before they are parsed."""

from typing import TYPE_CHECKING

import grpc

from shoal.node.network.limited_channel import screened
from shoal.node.network.message_screen import Screen
from shoal.proto.carry_pb2 import Piece, Summons, WaitRequest
from shoal.proto.carry_pb2_grpc import CarryStub

if TYPE_CHECKING:
    from shoal.proto.carry_pb2_grpc import CarryAsyncStub

    # The type for other modules, which need no generated code.
    Stub = CarryAsyncStub

__all__ = ["Piece", "Summons", "WaitRequest", "nat_relay_stub"]

DATA_BYTES_MAX = 64 * 1024
WAITS = Screen(WaitRequest, bytes_max=16)
SUMMONS = Screen(Summons, bytes_max=64)
PIECES = Screen(Piece, bytes_max=DATA_BYTES_MAX + 64)


def nat_relay_stub(channel: grpc.aio.Channel) -> CarryAsyncStub:
    """A client of Carry that validates every reply."""
    return CarryStub(screened(channel, SUMMONS, PIECES))
