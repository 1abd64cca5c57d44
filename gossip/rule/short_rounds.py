"""Shorter rounds for classifiers whose members hold mostly one label, but not the same one.

Such members undo much of each other's progress within a few steps. The short rounds are also
synchronous, because with late deltas the model swings between the members' labels.

A new mesh gets short rounds if its initial members' data is like that. Otherwise each member
decides when it learns of the others' labels, which needs no agreement, because a delta may have any
number of steps.

With secure aggregation, the labels of a member are private, so members assume the worst case.
An instruction task with labels needs short rounds on any split (training/lm/label_answers.py), and
a wide text encoder gets them too (`wide_encoder_parameters`).
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from shoal.gossip.rule.mesh_parameters import USUAL_STEPS, MeshParameters

# A label dominates a member's data if it has this share of the examples.
DOMINANT_SHARE = 0.8
# Rounds shrink only until a member has about this many, which bounds the additional traffic.
MEMBER_ROUNDS = 200
# Enough for a few steps on a CPU and a delta's transfer. It bounds what a slow member can cost.
ROUND_WAIT_S = 10.0
# With a wide encoder, a member has about WIDE_ROUNDS rounds of at least WIDE_STEPS steps. Batches
# below WIDE_BATCH_MIN keep the usual rounds, since their steps are cheap beside a large delta.
WIDE_STEPS, WIDE_ROUNDS, WIDE_BATCH_MIN = 2, 100, 16


def dominant_label(targets: Sequence[object]) -> str:
    """Return the label that most examples have as their only one, or "" if there is none."""
    counts = Counter(each for each in targets if isinstance(each, str))
    return next((label for label, n in counts.items() if n >= DOMINANT_SHARE * len(targets)), "")


def assumed_labels(labels: Sequence[str], members: int) -> Sequence[str]:
    """Return the dominant labels to assume if the members do not report theirs.

    With more labels than members, a split that gives each member mostly one is unlikely.
    """
    return labels if len(labels) <= members else ()


def short_steps(dominant_labels: Iterable[str], member_steps: int) -> int:
    """Return the steps of a short round, or 0 if rounds keep their length.

    `member_steps` is the number of steps that each member takes in the run.
    """
    steps = max(1, member_steps // MEMBER_ROUNDS)
    return steps if steps < USUAL_STEPS and len({*dominant_labels} - {""}) > 1 else 0


def shortened(mesh: MeshParameters, steps: int) -> MeshParameters:
    """Return the parameters for rounds of this length, with as many steps between checkpoints."""
    rounds = mesh.rounds_per_checkpoint * (mesh.local_steps or USUAL_STEPS) // steps
    wait_s = mesh.round_wait_s or ROUND_WAIT_S
    return replace(mesh, local_steps=steps, rounds_per_checkpoint=rounds, round_wait_s=wait_s)


def initial_parameters(steps: int) -> dict[str, Any]:
    """Return a new mesh's parameters for rounds of this length; with 0, they may shorten later."""
    if not steps:
        return {"short_rounds": True}
    # Listed although it is the default, so that secure aggregation knows that it may apply.
    return {"short_rounds": False, **_synchronous_rounds(steps)}


def wide_encoder_parameters(member_steps: int, batch: int) -> dict[str, Any]:
    """Return the parameters that limit a wide encoder's client drift, or {} if none apply."""
    steps = max(WIDE_STEPS, member_steps // WIDE_ROUNDS)
    return _synchronous_rounds(steps) if steps < USUAL_STEPS and batch >= WIDE_BATCH_MIN else {}


def _synchronous_rounds(steps: int) -> dict[str, Any]:
    short = shortened(MeshParameters(), steps)
    return {
        "local_steps": steps,
        "rounds_per_checkpoint": short.rounds_per_checkpoint,
        "round_wait_s": short.round_wait_s,
    }
