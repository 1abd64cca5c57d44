"""What a member sends unasked, together with the announcement of its own delta.

Everybody waits for each message of an exact round. If it is small, a request would cost more time
and more CPU than the message itself. Votes and probes wait behind it, so a peer gets only what it
receives in about a second.
"""

from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, DeltaHeader, DeltaReference
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.network.link_messages import PUSHED_BYTES_MAX, DeltasSent, SentDelta
from shoal.node.network.links import Links


def slice_reference(member: bytes, sha256: bytes) -> DeltaReference:
    """Return the name under which a member's slice travels like a delta."""
    return DeltaReference(member, 1, sha256)


def push(header: DeltaHeader, model: SharedModel, links: Links) -> None:
    """Send an own delta to every linked peer, and with a head that peer's slice of the update."""
    is_small = BLOB_OVERHEAD_BYTES + header.frame_bytes <= PUSHED_BYTES_MAX
    if not (model.rule.is_exact and is_small and (delta := model.deltas.cached(header.reference))):
        return
    slices = model.tally.slices_of(header)
    own = SentDelta(header.reference, delta.to_bytes(), is_large=False)
    for peer in links.connected:
        free_bytes = links.record(peer).takes_bytes - len(own.blob)
        if free_bytes < 0:
            continue
        sent = [own]
        if (part := slices.get(peer)) and len(part[1]) <= min(free_bytes, PUSHED_BYTES_MAX):
            name = slice_reference(header.sender, part[0])
            sent.append(SentDelta(name, bytes(part[1]), is_large=False))
        links.send(peer, DeltasSent(sent))
