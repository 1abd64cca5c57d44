"""How long a run is that ends, and its learning rate: in tokens of the whole mesh. Pure.

A small text needs more passes than a large one: what is said once in a hundred conversations has to
be seen a dozen times until it is known, and a long text repeats much by itself.
"""

import math

from shoal.gossip.rule.mesh_parameters import MeshParameters

# Passes through a text of so many tokens or more. For a smaller one they grow with the root of what
# it lacks.
EPOCHS = 2.5
TEXT_TOKENS = 500_000
EPOCHS_MAX = 24.0
WARMUP_SHARE = 0.05
# Of a member that comes later: the whole run may have no more than a hundred steps.
LATE_WARMUP_STEPS = 8
# Checkpoints in a run, and the seconds after which one is due at the latest: the best of them is
# kept, and people want to see that something is learned.
CHECKPOINTS = 8
CHECKPOINT_S = 150.0
# At the end others may still be in their last round.
LAST_QUIET_S = 3.0


def usual_epochs(text_tokens: int) -> float:
    """How many times a text of this size is read, if nobody says it."""
    return min(EPOCHS_MAX, EPOCHS * max(1.0, math.sqrt(TEXT_TOKENS / max(1, text_tokens))))


def run_tokens(mesh: MeshParameters, text_tokens: int) -> int:
    """After how many tokens a run ends whose members have so much text; 0: never."""
    return math.ceil((mesh.epochs or usual_epochs(text_tokens)) * text_tokens) if mesh.ends else 0


def why_due(length: int, *, committed: int, tokens: int, waited_s: float, quiet_s: float) -> str:
    """Why a run of this length needs a checkpoint now, or "".

    committed, tokens: what the last one and the model here have learned; waited_s, quiet_s: how
    long ago the last one was, and the last delta."""
    if not length or tokens == committed:
        return ""
    if tokens >= length:
        return "all text had been learned" if quiet_s >= LAST_QUIET_S else ""
    if CHECKPOINTS * (tokens - committed) >= length:
        return f"one part in {CHECKPOINTS} of the run had been learned"
    return f"the last one was {waited_s:.0f} s old" if waited_s >= CHECKPOINT_S else ""


def seconds_to_checkpoint(length: int, a_token_s: float, *, learned: int, waited_s: float) -> float:
    """About when `why_due` will ask for the next one.

    a_token_s: seconds that the mesh needs for a token; learned: tokens since the last one."""
    return max(0.0, min(a_token_s * (length / CHECKPOINTS - learned), CHECKPOINT_S - waited_s))


def schedule(mesh: MeshParameters, length: int) -> dict[str, float]:
    """The learning rate of a run of this length (training/local_steps.py), 0 for one without an
    end."""
    if not length:
        return {
            "learning_rate": mesh.learning_rate,
            "warmup_tokens": mesh.warmup_tokens,
            "schedule_tokens": mesh.schedule_tokens,
        }
    return {
        "learning_rate": mesh.learning_rate,
        "warmup_tokens": int(WARMUP_SHARE * length),
        "schedule_tokens": length,
        "last_share": 0.0,
        "late_warmup_steps": LATE_WARMUP_STEPS,
    }
