"""Fetches the names of neighbours, and warns if their retention settings differ from this node's.

Members rely on each other to store chunks of old checkpoints. With different settings, those chunks
have fewer copies than intended.
"""

import asyncio
from contextlib import suppress

import structlog

from shoal.node.common.errors import UnreachableError
from shoal.node.daemon.status import NodeState
from shoal.node.identity.identity import short
from shoal.node.replication.archive import retention_of
from shoal.node.telemetry.mesh_view import SENTENCE_MAX, clean
from shoal.node.telemetry.status_client import ask_status

log = structlog.get_logger()

ASK_S = 60.0


async def watch_neighbours(state: NodeState) -> None:
    """Keep a warning about the first such neighbour in the status, until cancelled."""
    own, links = retention_of(state.settings).common, state.links
    while True:
        await asyncio.sleep(ASK_S)
        found = []
        for peer in sorted(links.connected):
            with suppress(UnreachableError):
                reply = await ask_status(links.channel(peer), peer.hex())
                state.names[peer], theirs = clean(reply.node), reply.retention
                # Older versions do not report their retention settings.
                if theirs and theirs != own:
                    found.append(
                        f"member {short(peer)} has {clean(theirs, SENTENCE_MAX)} under "
                        f"[retention], but this node has {own}; use the same settings, or old "
                        "checkpoints will have too few copies"
                    )
        if found and found[:1] != state.warnings:
            log.warning("retention.differs", why=found[0])
        state.warnings = found[:1]
