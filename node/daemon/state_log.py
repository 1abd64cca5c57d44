"""Writes the sentence of `shoal status` into the log."""

import asyncio
from collections.abc import Callable

import structlog

from shoal.gossip.relay.topology import is_large
from shoal.node.common.signals import scaled
from shoal.node.telemetry.mesh_state import MeshState, mesh_state
from shoal.node.telemetry.status_client import StatusReply

log = structlog.get_logger()

# A status lists every member, so a large mesh computes it less often.
LOOK_S, LARGE_LOOK_S, AGAIN_S = 5.0, 15.0, 60.0


async def log_state(status: Callable[[], StatusReply]) -> None:
    """Log the state whenever its tone changes, and otherwise at most once a minute."""
    loop = asyncio.get_running_loop()
    logged, logged_at = MeshState(False, "", "plain"), loop.time()
    members = 0
    while True:
        await asyncio.sleep(scaled(LARGE_LOOK_S if is_large(members) else LOOK_S, members))
        reply = status()
        state, members = mesh_state(reply), reply.consensus.members
        if state.tone != logged.tone or (state != logged and loop.time() - logged_at >= AGAIN_S):
            log.info("mesh.state", what=state.sentence)
            logged, logged_at = state, loop.time()
