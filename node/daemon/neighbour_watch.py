"""Fetches the names of neighbours, and warns of equal names and of other retention settings.

Members rely on each other to store chunks of old checkpoints. With different settings, those chunks
have fewer copies than intended.
"""

import structlog

from shoal.node.common.errors import UnreachableError
from shoal.node.common.signals import Watch
from shoal.node.daemon.node_state import NodeState
from shoal.node.identity.identity import short
from shoal.node.replication.archive import retention_of
from shoal.node.telemetry.mesh_view import SENTENCE_MAX, clean
from shoal.node.telemetry.status_client import ask_status

log = structlog.get_logger()

# Links come in bursts, and some do not last, so new neighbours are asked after this delay.
SETTLE_S = 2.0
# The pause before a neighbour that did not answer is asked again.
AGAIN_S = 60.0


async def watch_neighbours(state: NodeState) -> None:
    """Keep a warning about the first such neighbours in the status, until cancelled."""
    own, links = retention_of(state.settings).common, state.links
    watch = Watch(links.changed, state.ledger_changed)
    # Settings change only at a restart, so each process of a peer is asked once.
    asked: dict[bytes, bytes] = {}
    retention: dict[bytes, str] = {}
    while True:
        timeout_s = None
        for peer in state.neighbours:
            if asked.get(peer) == (boot := links.boots.newest(peer)):
                continue
            try:
                reply = await ask_status(links.channel(peer), peer.hex(), brief=True)
            except UnreachableError:
                timeout_s = AGAIN_S
                continue
            asked[peer], state.names[peer] = boot, clean(reply.node)
            retention[peer] = clean(reply.retention, SENTENCE_MAX)
        found = [
            f"member {short(peer)} has {theirs} under [retention], but this node has {own}; use "
            "the same settings, or old checkpoints will have too few copies"
            for peer in state.neighbours
            if (theirs := retention.get(peer, own)) != own
        ]
        if found and found[0] not in state.warnings:
            log.warning("retention.differs", why=found[0])
        name = state.settings.node.name
        namesakes = [
            f'member {short(peer)} is also named "{name}"; set node.name in node.toml'
            for peer in state.neighbours
            if state.names.get(peer) == name and state.owns_identity
        ]
        if namesakes and namesakes[0] not in state.warnings:
            log.warning("name.taken", why=namesakes[0])
        state.warnings = [*found[:1], *namesakes[:1]]
        await watch.wait(timeout_s, settle_s=state.scaled(SETTLE_S))
