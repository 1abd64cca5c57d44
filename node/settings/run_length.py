"""The length and learning rate schedule of a finite run, in tokens of the whole mesh. No I/O.

A small dataset gets more epochs than a large one. A fact that occurs once in a hundred
conversations must be seen about a dozen times, whereas a large dataset contains much repetition.
"""

import math
from collections.abc import Sequence

from shoal.gossip.rule.mesh_parameters import MeshParameters

# Without shuffled epochs, a dataset of at least TEXT_TOKENS gets this many epochs. A smaller one
# gets more, by the square root of the ratio.
EPOCHS = 2.5
TEXT_TOKENS = 500_000
EPOCHS_MAX = 24.0
# In shuffled epochs (training/lm/shuffled_epochs.py), a run has this many epochs, or as many more
# as it takes to reach RUN_TOKENS, up to the maximum.
SHUFFLED_EPOCHS, SHUFFLED_EPOCHS_MAX = 3.0, 16.0
RUN_TOKENS = 120_000
WARMUP_SHARE = 0.05
# The warm-up of a member that joins late is short, since the whole run may have only a hundred
# steps.
LATE_WARMUP_STEPS = 8
# The number of checkpoints in a run, and the longest time that a delta waits for one. The best one
# is kept, and they show the user that training makes progress.
CHECKPOINTS = 8
CHECKPOINT_S = 150.0
# The last checkpoint waits this long after a delta, in case more are on their way.
LAST_QUIET_S = 3.0


def usual_epochs(text_tokens: int, *, shuffled: bool = False) -> float:
    """Return the default number of epochs for this much training data."""
    tokens = max(1, text_tokens)
    if shuffled:
        return min(SHUFFLED_EPOCHS_MAX, max(SHUFFLED_EPOCHS, RUN_TOKENS / tokens))
    return min(EPOCHS_MAX, EPOCHS * max(1.0, math.sqrt(TEXT_TOKENS / tokens)))


def run_tokens(mesh: MeshParameters, shards: Sequence[int], initial_tokens: int = 0) -> int:
    """Return the number of tokens after which the run ends, or 0 if it has no end.

    shards: the size of each member's training data. initial_tokens: the initial members' total in a
    mesh that trains in shuffled epochs, and 0 in any other mesh.
    """
    if not mesh.ends:
        return 0

    def epochs(tokens: int) -> float:
        return mesh.epochs or usual_epochs(tokens, shuffled=initial_tokens > 0)

    total = sum(shards)
    length = epochs(total) * total
    if 0 < initial_tokens < total:
        # The initial members may have finished before the others joined. All members train at once,
        # so a pass through the new data takes as many tokens from each of them.
        added = min(total, len(shards) * (total - initial_tokens))
        length = max(length, epochs(initial_tokens) * initial_tokens + epochs(total) * added)
    return math.ceil(length)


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


def seconds_to_checkpoint(length: int, token_s: float, *, learned: int, waited_s: float) -> float:
    """Estimate the seconds until the next checkpoint is due.

    token_s: the mesh's seconds per token. learned: the tokens since the last checkpoint. waited_s:
    the seconds since the first delta after that checkpoint; negative if it is still to come.
    """
    return max(0.0, min(token_s * (length / CHECKPOINTS - learned), CHECKPOINT_S - waited_s))


def schedule(mesh: MeshParameters, length: int) -> dict[str, float]:
    """Return the schedule (training/optim/local_steps.py) of a run of this length; 0 means no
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
