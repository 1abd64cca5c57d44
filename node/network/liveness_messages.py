"""Messages of failure detection, converted between protobuf and the types of gossip/.

This checks lengths, ranges and the number of records per message. The detector verifies the
signatures, since it knows which of them matter.
"""

from shoal.gossip.liveness.messages import (
    COUNTER_MAX,
    ID_BYTES,
    RUMOURS_MAX,
    SIGNATURE_BYTES,
    Alive,
    Kind,
    Message,
    Rumour,
    Suspicion,
)
from shoal.node.network.message_screen import require
from shoal.proto import mesh_pb2

_KINDS = {int(kind): kind for kind in Kind}


def _alive(word: mesh_pb2.AliveWord) -> Alive:
    require(len(word.member) == ID_BYTES, "a member id is not 32 bytes")
    require(1 <= word.incarnation <= COUNTER_MAX, "an incarnation is out of range")
    require(len(word.signature) == SIGNATURE_BYTES, "a signature is not 64 bytes")
    return Alive(word.member, word.incarnation, word.signature)


def _suspicion(word: mesh_pb2.SuspicionWord) -> Suspicion:
    for member in (word.accuser, word.subject):
        require(len(member) == ID_BYTES, "a member id is not 32 bytes")
    require(word.incarnation <= COUNTER_MAX, "an incarnation is out of range")
    signed = SIGNATURE_BYTES if word.incarnation else 0
    require(len(word.word) == signed, "the subject's signature in a suspicion has the wrong length")
    require(len(word.signature) == SIGNATURE_BYTES, "a signature is not 64 bytes")
    return Suspicion(word.accuser, word.subject, word.incarnation, word.word, word.signature)


def parse_liveness(frame: mesh_pb2.Liveness) -> Message:
    """Check a message of failure detection; raises PeerError."""
    require(frame.kind in _KINDS, "a probe has an unknown type")
    require(frame.nonce <= COUNTER_MAX, "a nonce is out of range")
    require(len(frame.member) in (0, ID_BYTES), "a member id is not 32 bytes")
    require(len(frame.signature) in (0, SIGNATURE_BYTES), "a signature is not 64 bytes")
    records = len(frame.alive) + len(frame.suspicions)
    require(records <= RUMOURS_MAX, "a message has too many liveness records")
    rumours: list[Rumour] = [_alive(word) for word in frame.alive]
    rumours += [_suspicion(word) for word in frame.suspicions]
    return Message(_KINDS[frame.kind], frame.nonce, frame.member, frame.signature, tuple(rumours))


def make_liveness(message: Message) -> mesh_pb2.Liveness:
    """Encode a message; the node's own statements go before accusations."""
    kind, nonce, member, signature, rumours = message
    return mesh_pb2.Liveness(
        kind=int(kind),
        nonce=nonce,
        member=member,
        signature=signature,
        alive=[mesh_pb2.AliveWord(**each._asdict()) for each in rumours if isinstance(each, Alive)],
        suspicions=[
            mesh_pb2.SuspicionWord(**each._asdict())
            for each in rumours
            if isinstance(each, Suspicion)
        ],
    )
