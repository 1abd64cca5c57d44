"""Messages of a link, converted between protobuf and checked values.

Every bound on the content of a frame is a constant and a check here; those of bulk transfers are in
transfer_messages.py.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import NamedTuple

from shoal.gossip.liveness.messages import RUMOURS_MAX, Message
from shoal.gossip.relay.relay import ANNOUNCED_MAX
from shoal.node.common.errors import PeerError
from shoal.node.identity.signed_statements import BOOT_STATEMENT_BYTES
from shoal.node.network.liveness_messages import make_liveness, parse_liveness
from shoal.node.network.message_screen import Screen, require
from shoal.proto import mesh_pb2

PROTOCOL_VERSION = 13

# The largest frame or chunk with its envelope fits; larger messages could exhaust memory.
MESSAGE_BYTES_MAX = 4 << 20
ADDRESS_BYTES_MAX = 255
MEMBERS_MAX = 1024
BITMAP_BYTES_MAX = 128
CONSENSUS_BYTES_MAX = 1 << 20
# Total size of the messages in one frame.
CONSENSUS_MESSAGES_MAX = 1024
CONSENSUS_FRAME_BYTES_MAX = 2 << 20
SEQUENCE_MAX = 2**62
BATCH_FRAMES_MAX = 64
# The deltas in a request or reply on a link, and the size of one.
SMALL_DELTAS_MAX = 64
SMALL_DELTA_BYTES_MAX = 128 << 10
# The size of a delta or a slice that is sent unasked, with its announcement.
PUSHED_BYTES_MAX = 256 << 10
# The most that a reply adds to each delta: its reference and the field headers.
SENT_OVERHEAD_BYTES = 96

# A full consensus frame is the largest; announcements and summaries are far smaller.
FRAME_BYTES_MAX = CONSENSUS_FRAME_BYTES_MAX + 16 * CONSENSUS_MESSAGES_MAX

Frame = mesh_pb2.LinkFrame
FRAMES = Screen(
    Frame,
    bytes_max=FRAME_BYTES_MAX,
    counts={
        "LinkFrame.consensus": CONSENSUS_MESSAGES_MAX,
        "LinkFrame.batch": BATCH_FRAMES_MAX,
        "DeltasWanted.deltas": SMALL_DELTAS_MAX,
        "DeltasSent.deltas": SMALL_DELTAS_MAX,
        "Announce.deltas": ANNOUNCED_MAX,
        "Summary.members": MEMBERS_MAX,
        "Liveness.alive": RUMOURS_MAX,
        "Liveness.suspicions": RUMOURS_MAX,
    },
)
# (member, sequence, delta id); in a request an empty id matches any delta with that sequence.
type Reference = tuple[bytes, int, bytes]
# member -> (highest contiguous sequence, bitmap of the ones held beyond)
type SummaryMap = Mapping[bytes, tuple[int, bytes]]


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame of a link, in both directions."""

    protocol: int
    mesh_id: bytes
    node_id: bytes
    nonce: bytes
    address: str
    join_address: str = ""


@dataclass(frozen=True, slots=True)
class KeyProof:
    """The second frame of a link: a signature over the peer's nonce, and a signed boot."""

    signature: bytes
    boot: bytes


@dataclass(frozen=True, slots=True)
class Announced:
    """Deltas that the sender holds."""

    deltas: Sequence[Reference]


@dataclass(frozen=True, slots=True)
class DeltasWanted:
    """A request for small deltas."""

    deltas: Sequence[Reference]


class SentDelta(NamedTuple):
    """The reply about one delta. blob: empty if it is not held or if it is large."""

    reference: Reference
    blob: bytes
    is_large: bool


@dataclass(frozen=True, slots=True)
class DeltasSent:
    """The reply to a request for small deltas."""

    deltas: Sequence[SentDelta]


@dataclass(frozen=True, slots=True)
class SummaryMessage:
    """A summary of all deltas that the sender holds or has settled."""

    committed_height: int
    members: SummaryMap


@dataclass(frozen=True, slots=True)
class ConsensusMessages:
    """Consensus messages, verbatim and in the order in which they were sent."""

    messages: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class StillReceiving:
    """The sender's downloads are slow, but advance."""


@dataclass(frozen=True, slots=True)
class Ping:
    """A request for a pong."""

    stamp: int


@dataclass(frozen=True, slots=True)
class Pong:
    """The reply to a ping."""

    stamp: int


type LinkMessage = (
    Hello
    | KeyProof
    | Announced
    | DeltasWanted
    | DeltasSent
    | SummaryMessage
    | ConsensusMessages
    | StillReceiving
    | Ping
    | Pong
    | Message
)


def parse_reference(reference: mesh_pb2.DeltaReference, *, id_required: bool) -> Reference:
    """Check a delta reference; raises PeerError."""
    member, sequence, delta_id = reference.member, reference.sequence, reference.delta_id
    require(len(member) == 32, "a member id is not 32 bytes")
    require(1 <= sequence <= SEQUENCE_MAX, "a sequence number is out of range")
    require(len(delta_id) in ((32,) if id_required else (0, 32)), "a delta id is not 32 bytes")
    return member, sequence, delta_id


def _parse_hello(hello: mesh_pb2.Hello) -> Hello:
    for field in (hello.mesh_id, hello.node_id, hello.nonce):
        require(len(field) == 32, "the mesh id, node id or nonce in the handshake is not 32 bytes")
    for address in (hello.address, hello.join_address):
        require(len(address.encode()) <= ADDRESS_BYTES_MAX, "an address is too long")
    return Hello(
        hello.protocol,
        hello.mesh_id,
        hello.node_id,
        hello.nonce,
        hello.address,
        hello.join_address,
    )


def _parse_summary(summary: mesh_pb2.Summary) -> SummaryMessage:
    require(len(summary.members) <= MEMBERS_MAX, "too many members in a summary")
    require(summary.committed_height <= SEQUENCE_MAX, "a height is out of range")
    members: dict[bytes, tuple[int, bytes]] = {}
    for entry in summary.members:
        require(len(entry.member) == 32, "a member id is not 32 bytes")
        require(entry.contiguous <= SEQUENCE_MAX, "a sequence number is out of range")
        require(len(entry.bitmap) <= BITMAP_BYTES_MAX, "a bitmap is too long")
        members[entry.member] = (entry.contiguous, entry.bitmap)
    return SummaryMessage(summary.committed_height, members)


def _parse_consensus(messages: tuple[bytes, ...]) -> ConsensusMessages:
    require(len(messages) <= CONSENSUS_MESSAGES_MAX, "too many consensus messages in a frame")
    sizes = [len(message) for message in messages]
    require(max(sizes) <= CONSENSUS_BYTES_MAX, "a consensus message is too long")
    require(sum(sizes) <= CONSENSUS_FRAME_BYTES_MAX, "a frame of consensus messages is too long")
    return ConsensusMessages(messages)


def _parse_sent(sent: mesh_pb2.SentDelta) -> SentDelta:
    # Each access to a field copies it.
    require(len(blob := sent.blob) <= PUSHED_BYTES_MAX, "a delta is too large for a link")
    return SentDelta(parse_reference(sent.reference, id_required=False), blob, sent.is_large)


def unpack(read: Frame | PeerError) -> Iterable[Frame | PeerError]:
    """Return the frames of a batch, as `Screen.receive` does, or else what was read."""
    if isinstance(read, Frame) and read.batch and not (read.WhichOneof("kind") or read.consensus):
        return map(FRAMES.receive, read.batch)
    return (read,)


def pack(frames: Sequence[Frame]) -> Frame:
    """Combine frames into one."""
    if len(frames) == 1:
        return frames[0]
    return Frame(batch=[frame.SerializeToString() for frame in frames])


def parse_frame(frame: Frame) -> LinkMessage:
    """Check one frame of a link; raises PeerError if it is invalid."""
    kind = frame.WhichOneof("kind")
    require(not frame.batch, "a batch is nested, shares its frame, or is part of the handshake")
    if frame.consensus:
        require(kind is None, "a frame contains two types of message")
        return _parse_consensus(tuple(frame.consensus))
    if kind == "hello":
        return _parse_hello(frame.hello)
    if kind == "proof":
        require(len(frame.proof.signature) == 64, "a signature is not 64 bytes")
        require(
            len(frame.proof.boot) == BOOT_STATEMENT_BYTES,
            "the start record in the handshake has the wrong length",
        )
        return KeyProof(frame.proof.signature, frame.proof.boot)
    if kind == "announce":
        require(len(frame.announce.deltas) <= ANNOUNCED_MAX, "too many deltas announced")
        return Announced(
            tuple(parse_reference(delta, id_required=True) for delta in frame.announce.deltas)
        )
    if kind == "wanted":
        return DeltasWanted(
            tuple(parse_reference(delta, id_required=False) for delta in frame.wanted.deltas)
        )
    if kind == "sent":
        return DeltasSent(tuple(map(_parse_sent, frame.sent.deltas)))
    if kind == "summary":
        return _parse_summary(frame.summary)
    if kind == "receiving":
        return StillReceiving()
    if kind == "ping":
        return Ping(frame.ping.stamp)
    if kind == "pong":
        return Pong(frame.pong.stamp)
    if kind == "liveness":
        return parse_liveness(frame.liveness)
    raise PeerError("malformed-message", "the peer sent a message of an unknown type")


def kind_of(frame: Frame) -> str:
    """The frame's kind in the counters."""
    kind = frame.WhichOneof("kind") or ("consensus" if frame.consensus else "unknown")
    # Deltas count alike, whichever way they travel.
    return "bulk" if kind == "sent" else kind


def size_of(message: LinkMessage, frame: Frame) -> int:
    """The bytes of a message's frame. For deltas it is an estimate, since ByteSize copies them."""
    if isinstance(message, DeltasSent):
        return sum(len(each.blob) + SENT_OVERHEAD_BYTES for each in message.deltas)
    return frame.ByteSize()


def make_frame(message: LinkMessage) -> Frame:
    """Encode `message` as a frame."""
    match message:
        case Hello():
            return Frame(hello=mesh_pb2.Hello(**asdict(message)))
        case KeyProof(signature, boot):
            return Frame(proof=mesh_pb2.Proof(signature=signature, boot=boot))
        case Announced(deltas):
            return Frame(announce=mesh_pb2.Announce(deltas=map(make_reference, deltas)))
        case DeltasWanted(deltas):
            return Frame(wanted=mesh_pb2.DeltasWanted(deltas=map(make_reference, deltas)))
        case DeltasSent(sent):
            # Built in place, because each constructor would copy all the deltas again.
            frame = Frame(sent=mesh_pb2.DeltasSent())
            for asked, blob, is_large in sent:
                frame.sent.deltas.add(reference=make_reference(asked), blob=blob, is_large=is_large)
            return frame
        case SummaryMessage(height, members):
            frame = Frame(summary=mesh_pb2.Summary(committed_height=height))
            for member, (upto, bitmap) in sorted(members.items()):
                frame.summary.members.add(member=member, contiguous=upto, bitmap=bitmap)
            return frame
        case ConsensusMessages(messages):
            return Frame(consensus=messages)
        case StillReceiving():
            return Frame(receiving=mesh_pb2.Nothing())
        case Ping(stamp):
            return Frame(ping=mesh_pb2.Ping(stamp=stamp))
        case Pong(stamp):
            return Frame(pong=mesh_pb2.Ping(stamp=stamp))
        case Message():
            return Frame(liveness=make_liveness(message))


# A turn announces the same deltas to every neighbour. Frames only copy the result.
@lru_cache(maxsize=256)
def make_reference(reference: Reference) -> mesh_pb2.DeltaReference:
    """Encode a delta reference."""
    member, sequence, delta_id = reference
    return mesh_pb2.DeltaReference(member=member, sequence=sequence, delta_id=delta_id)
