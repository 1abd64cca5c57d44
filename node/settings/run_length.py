"""How long a run is that ends, and its learning rate: in tokens of the whole mesh. Pure.

A small text needs more passes than a large one: what is said once in a hundred conversations has to
be seen a dozen times until it is known, and a long text repeats much by itself.
"""

import math
from collections.abc import Sequence

from shoal.gossip.rule.mesh_parameters import MeshParameters

# Passes through a text of so many tokens or more. For a smaller one they grow with the root of what
# it lacks.
EPOCHS = 2.5
TEXT_TOKENS = 500_000
EPOCHS_MAX = 24.0
# In shuffled epochs (training/shuffled_epochs.py), a run has this many epochs, or as many more as
# it takes to reach RUN_TOKENS.
SHUFFLED_EPOCHS = 3.0
RUN_TOKENS = 120_000
WARMUP_SHARE = 0.05
# Of a member that comes later: the whole run may have no more than a hundred steps.
LATE_WARMUP_STEPS = 8
# Checkpoints in a run, and the seconds after which one is due at the latest: the best of them is
# kept, and people want to see that something is learned.
CHECKPOINTS = 8
CHECKPOINT_S = 150.0
# At the end others may still be in their last round.
LAST_QUIET_S = 3.0


def usual_epochs(text_tokens: int, *, shuffled: bool = False) -> float:
    """Return the default number of epochs for this much training data."""
    tokens = max(1, text_tokens)
    if shuffled:
        return min(EPOCHS_MAX, max(SHUFFLED_EPOCHS, RUN_TOKENS / tokens))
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
