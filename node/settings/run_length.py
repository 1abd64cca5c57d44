"""When a finite run needs a checkpoint. No I/O. Lengths are in tokens of the whole mesh."""

from shoal.node.common.clock import CHECKPOINT_S
from shoal.recipe.run_plan import CHECKPOINTS

# The last checkpoint waits this long after a delta, in case more are on their way.
LAST_QUIET_S = 3.0


def why_due(length: int, *, committed: int, tokens: int, waited_s: float, quiet_s: float) -> str:
    """Return the reason why a run of this length needs a checkpoint now, or "" if it does not.

    committed, tokens: the tokens trained on by the last checkpoint and by the live model. waited_s,
    quiet_s: the seconds since the first delta after that checkpoint, and since the last one.
    """
    if tokens == committed:
        return ""
    if tokens >= length and quiet_s >= LAST_QUIET_S:
        return "the run had ended"
    if tokens < length <= CHECKPOINTS * (tokens - committed):
        return f"another 1/{CHECKPOINTS} of the run was complete"
    return f"a delta had waited for {waited_s:.0f} s" if waited_s >= CHECKPOINT_S else ""


def seconds_to_checkpoint(
    interval: float, token_s: float, *, learned: int, waited_s: float
) -> float:
    """Estimate the seconds until the next checkpoint, `interval` tokens after the last one.

    token_s: the mesh's seconds per token. learned: the tokens since the last checkpoint. waited_s:
    the seconds since the first delta after that checkpoint; negative if it is still to come.
    """
    return max(0.0, min(token_s * (interval - learned), CHECKPOINT_S - waited_s))
