"""`--until-done`: when a node whose run ends may stop, and what it says then."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.common.terminal import printable
from shoal.node.daemon.status import StatusReply
from shoal.node.storage.checkpoint_dirs import BEST
from shoal.node.telemetry.learning_state import metrics_state
from shoal.node.telemetry.mesh_state import mesh_state

LOOK_S = 1.0
# Others may be slower, and need this node for the last checkpoints.
QUIET_S = 15.0


async def until_done(status: Callable[[], StatusReply], *, endless: str) -> StatusReply:
    """Wait until the run is done, its last checkpoint has been measured, and all neighbours have
    it too; returns the status.

    Raises UserError with `endless` if the run has no end."""
    loop = asyncio.get_running_loop()
    since, seen = loop.time(), -1
    while True:
        reply = status()
        if not reply.run.length:
            raise UserError(endless)
        height = reply.checkpoints[-1].height if reply.checkpoints else 0
        if not is_settled(reply, height) or height != seen:
            since, seen = loop.time(), height
        elif loop.time() - since >= QUIET_S:
            return reply
        await asyncio.sleep(LOOK_S)


def is_settled(reply: StatusReply, height: int) -> bool:
    """Whether nothing is left to do that this node knows of."""
    if not reply.run.done or reply.gossip.pending_deltas:
        return False
    behind = any(p.state == "connected" and p.committed_height < height for p in reply.peers)
    trains = reply.training.state in ("training", "finished")
    # A program has left by now.
    measured = reply.checkpoints[-1].held_out_loss != 0 or not trains or reply.training.by_program
    return measured and not behind and reply.training.state != "training"


def last_words(reply: StatusReply, directory: Path, *, is_text: bool = True) -> Iterator[str]:
    """What a person wants to know at the end. is_text: whether it is a language model."""
    yield mesh_state(reply).sentence
    for each in reply.examples:
        yield printable(f"  {each.question}")
        yield printable(f"    before: {each.before}")
        yield printable(f"    now:    {each.now}")
        yield printable(f"    wanted: {each.wanted}")
    if reply.training.by_program:
        yield f"the model is in {directory / 'checkpoints'}"
        return
    if not is_text:
        yield printable(metrics_state(reply))
        yield f"the model is in {directory / BEST}"
        return
    yield f"talk to it: shoal chat {directory}; for programs: shoal serve {directory}"
