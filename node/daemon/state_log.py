"""Writes the sentence of `shoal status` into the log."""

import asyncio
from collections.abc import Callable

import structlog

from shoal.node.daemon.status import StatusReply
from shoal.node.telemetry.mesh_state import MeshState, mesh_state

log = structlog.get_logger()

LOOK_S, AGAIN_S = 5.0, 60.0


async def log_state(status: Callable[[], StatusReply]) -> None:
    """Say it when its tone changes, and other news once a minute, until cancelled."""
    loop = asyncio.get_running_loop()
    said, said_at = MeshState(False, "", "plain"), loop.time()
    while True:
        await asyncio.sleep(LOOK_S)
        state = mesh_state(status())
        if state.tone != said.tone or (state != said and loop.time() - said_at >= AGAIN_S):
            log.info("mesh.state", what=state.sentence)
            said, said_at = state, loop.time()
