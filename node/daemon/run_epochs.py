"""`shoal run --epochs N`: change the length of a run, typically to continue one that has ended."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import structlog

from shoal.node.common.errors import UserError
from shoal.node.daemon.node_state import NodeState
from shoal.node.identity.identity import Identity
from shoal.node.membership.membership import approval
from shoal.node.settings.parameters_in_force import change_to

log = structlog.get_logger()

CHECK_S = 0.5
# Other validators may not be running yet, so the vote is repeated.
VOTE_AGAIN_S = 5.0


async def set_epochs(
    state: NodeState, identity: Identity, submit: Callable[[bytes], Awaitable[str]], epochs: float
) -> None:
    """Return once the run has this many epochs. A validator votes for the change meanwhile.

    Raises UserError if the mesh was created without an end, which a vote cannot change.
    """
    if not state.mesh.now().ends:
        raise UserError(
            "--epochs changes the length of a run, but this run has no end; start without --epochs"
        )
    loop, replica, vote_at = asyncio.get_running_loop(), state.member.replica, 0.0
    while (wanted := replace(state.mesh.now(), epochs=epochs)) != state.mesh.now():
        if not vote_at:
            why = f"a quorum of the validators must run with --epochs {epochs:g}"
            log.info("epochs.waiting", why=why)
        if loop.time() >= vote_at:
            vote_at = loop.time() + VOTE_AGAIN_S
            is_decided = state.mesh.decided(replica.ledger) == wanted
            if state.node_id in replica.validators.keys and not is_decided:
                epoch = replica.inspect().epoch
                await submit(approval(identity, state.genesis.mesh_id, epoch, change_to(wanted)))
        await asyncio.sleep(CHECK_S)
