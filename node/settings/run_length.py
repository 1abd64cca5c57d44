"""The checkpoints and the learning rate schedule of a finite run. No I/O.

Lengths are in tokens of the whole mesh, and come from gossip/rule/run_plan.py.
"""

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.warmup_rounds import WARMUP_ROUNDS

WARMUP_SHARE = 0.05
# The warm-up of a member that joins late is short, since the whole run may have only a hundred
# steps.
LATE_WARMUP_STEPS = 8
# An instruction task with labels may stay at chance level for half of a run, after which a cosine
# would leave too little to learn it. Its peak learning rate holds for this share of the run.
STABLE_SHARE = 0.55
# Without whitening, so long a peak can make training diverge.
LABEL_ANSWERS = {"stable_share": STABLE_SHARE, "whiten": True}
# In the cycle of the warm-up rounds, the learning rate rises, holds briefly, and falls linearly.
CYCLE_RISE, CYCLE = 0.1, {"stable_share": 0.2, "last_share": 0.05}
# If no checkpoint follows within this many cycles, as without a quorum, the run's schedule applies.
CYCLES_MAX = 1.5
# The number of checkpoints in a run, and the longest time that a delta waits for one. The best one
# is kept, and they show the user that training makes progress.
CHECKPOINTS = 8
CHECKPOINT_S = 150.0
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


def schedule(
    mesh: MeshParameters, length: int, *, in_short_rounds: bool = False
) -> dict[str, float]:
    """Return the schedule (training/optim/schedule.py) of a run of this length; 0 means no end."""
    if not length:
        return {
            "learning_rate": mesh.learning_rate,
            "warmup_tokens": mesh.warmup_tokens,
            "schedule_tokens": mesh.schedule_tokens,
        }
    # Muon's steps are not whitened.
    holds_peak = in_short_rounds and mesh.short_rate_share and not mesh.muon_scale
    return {
        "learning_rate": mesh.learning_rate,
        "warmup_tokens": int(WARMUP_SHARE * length),
        "schedule_tokens": length,
        "last_share": 0.0,
        "late_warmup_steps": LATE_WARMUP_STEPS,
        **(LABEL_ANSWERS if holds_peak else {}),
    }


def warmup_end(length: int, round_tokens: int) -> int:
    """Return the tokens at which the checkpoint after the warm-up rounds is due."""
    return max(1, min(length // CHECKPOINTS, WARMUP_ROUNDS * round_tokens))


def warmup_cycle(end: int, tokens: int) -> dict[str, float]:
    """Return what changes in the schedule after `tokens`, during a warm-up with this end."""
    if tokens >= CYCLES_MAX * end:
        return {}
    return {"warmup_tokens": int(CYCLE_RISE * end), "schedule_tokens": end, **CYCLE}
