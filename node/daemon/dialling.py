"""Keeps links to the neighbours computed from the member list, and to all validators.

Dead neighbours are replaced by those that would be neighbours without them, which keeps the graph
connected. The dead ones are still dialled, to notice their return.
"""

import asyncio
from collections.abc import Collection, Mapping

from shoal.consensus.ledger.members import MemberRecord
from shoal.consensus.replica import Replica
from shoal.gossip.relay.topology import neighbours
from shoal.node.member.liveness import Liveness
from shoal.node.network.links import Links

DIAL_INTERVAL_S = 2.0


def targets(
    members: Mapping[bytes, MemberRecord],
    validators: Collection[bytes],
    dead: Collection[bytes],
    *,
    me: bytes,
    mesh_id: bytes,
    degree: int,
) -> dict[str, bytes]:
    """Addresses to dial, with the id that must answer at each."""
    living = [member for member in members if member not in dead]
    wanted = {
        *neighbours(members, me, mesh_id, degree),
        *neighbours(living, me, mesh_id, degree),
        *validators,
    }
    # A new node may have taken over the machine of a dead one, and with it the address.
    found = sorted(wanted - {me}, key=lambda peer: (peer not in dead, peer))
    return {members[peer].address: peer for peer in found if peer in members}


async def keep_dialling(
    links: Links,
    replica: Replica,
    detection: Liveness,
    *,
    me: bytes,
    degree: int,
    told: Mapping[bytes, str],
) -> None:
    """Keep links to the targets of the current ledger until cancelled.

    told: configured members and their addresses, which may be newer than the ledger's.
    """
    while True:
        members, validators = replica.ledger.members, replica.validators
        wanted = targets(
            members,
            validators.keys,
            detection.dead,
            me=me,
            mesh_id=validators.mesh_id,
            degree=degree,
        )
        for peer, address in told.items():
            if peer != me and (peer in members or me not in members):
                wanted.setdefault(address, peer)
        links.dial(wanted)
        await asyncio.sleep(DIAL_INTERVAL_S)
