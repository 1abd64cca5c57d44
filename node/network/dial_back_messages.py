"""Messages of the service `Look` (proto/look.proto), converted to checked values."""

from dataclasses import dataclass

import grpc

from shoal.node.network.limited_channel import screened
from shoal.node.network.link_messages import ADDRESS_BYTES_MAX, SEQUENCE_MAX
from shoal.node.network.message_screen import Screen, require, sound
from shoal.proto import look_pb2
from shoal.proto.look_pb2_grpc import LookStub

# A request is empty: any field in it is refused as unknown.
LOOK_BYTES_MAX = 16
LOOK_REPLY_BYTES_MAX = 1024
LOOK_WORD_BYTES_MAX = 64
LOOKS = Screen(look_pb2.LookRequest, bytes_max=LOOK_BYTES_MAX)
# Newer nodes may add fields, since the reply is used to tell versions apart.
LOOK_REPLIES = Screen(look_pb2.LookReply, bytes_max=LOOK_REPLY_BYTES_MAX, unknown_max=16)


@dataclass(frozen=True, slots=True)
class LookedBack:
    """A member's reply. outcome: a Sight, or a newer node's word; times in seconds."""

    outcome: str
    address: str
    protocol: int
    version: str
    received: float
    answered: float


def make_looked_back(looked: LookedBack) -> look_pb2.LookReply:
    """Encode a reply."""
    return look_pb2.LookReply(
        outcome=looked.outcome,
        address=looked.address,
        protocol=looked.protocol,
        version=looked.version,
        received_us=int(looked.received * 1e6),
        answered_us=int(looked.answered * 1e6),
    )


def parse_looked_back(reply: look_pb2.LookReply) -> LookedBack:
    """Check a reply; raises PeerError."""
    for text, limit in (
        (reply.outcome, LOOK_WORD_BYTES_MAX),
        (reply.version, LOOK_WORD_BYTES_MAX),
        (reply.address, ADDRESS_BYTES_MAX),
    ):
        require(
            len(text.encode()) <= limit and text.isprintable(),
            "the peer's reply to a reachability check has an invalid result code",
        )
    require(
        max(reply.received_us, reply.answered_us) <= SEQUENCE_MAX,
        "the peer's reply to a reachability check has an invalid timestamp",
    )
    return LookedBack(
        outcome=reply.outcome,
        address=reply.address,
        protocol=reply.protocol,
        version=reply.version,
        received=reply.received_us / 1e6,
        answered=reply.answered_us / 1e6,
    )


async def ask_to_look_back(channel: grpc.aio.Channel, deadline_s: float) -> LookedBack:
    """Request a dial-back over the channel; raises AioRpcError, or PeerError for a bad reply."""
    stub = LookStub(screened(channel, LOOK_REPLIES))
    reply = await stub.Back(look_pb2.LookRequest(), timeout=deadline_s)
    return parse_looked_back(sound(reply))
