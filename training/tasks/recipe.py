"""Default hyperparameters of a built-in task, from its data and the size of its model."""

from collections.abc import Sequence
from itertools import chain
from typing import Any, Literal, NamedTuple

from shoal.gossip.rule.run_plan import task_batch, task_epochs
from shoal.gossip.rule.short_rounds import (
    dominant_label,
    initial_parameters,
    short_steps,
    wide_encoder_parameters,
)
from shoal.gossip.rule.warmup_rounds import warmup_steps
from shoal.training.data.examples import Example
from shoal.training.tasks.base import BuiltinTask

Trains = Literal["all", "top", "top and output", "adapters", "output"]

# A batch grows beyond the task's usual size only up to this much text, which bounds its memory.
BATCH_CHARACTERS = 16_000
# Typical peak learning rates, by what is trained.
RATES: dict[Trains, float] = {
    "all": 1e-4,
    "top": 3e-4,
    "top and output": 3e-4,
    "adapters": 2e-3,
    "output": 1.5e-2,
}
# A classifier's logits must move far from their start, so its rate is this many times higher.
# Above this hidden size it falls in proportion, since a step then changes the activations more.
CLASSIFIER_FACTOR, CLASSIFIER_WIDTH = 7 / 3, 384
# The factor for an output layer that is aligned with the labels' names, and has longer rows.
ALIGNED_FACTOR = 5 / 3
# For a text encoder wider than CLASSIFIER_WIDTH, the rate falls in proportion once the hidden size
# times the number of trained layers exceeds this value (docs/adr/0040).
WIDE_UNITS = 2 * 768
# If the output layer is trained too, the rate falls in proportion above this hidden size instead.
LEARNED_OUTPUT_WIDTH = 768
# A step of such an output layer has this norm, divided by the features' norm.
OUTPUT_STEP = 10.0
# T5's weights are several times larger than those of other models, so training all its layers
# needs a higher rate. The factor falls in proportion above this hidden size, down to 1.
T5_FACTOR, T5_WIDTH = 7.0, 512
# In bytes per trainable parameter and round. Top-k sparsification costs accuracy in short runs on
# non-IID data, so these pay for dense 2-bit deltas among 8 members, or 32 with adapters.
BUDGET, ADAPTERS_BUDGET = 2.0, 8.0
# The outer learning rate of classifiers after its warm-up.
CLASSIFIER_GAIN = 2.0
# For a run without an end. The default warm-up counts tokens, not examples.
WARMUP_EXAMPLES = 128


class Recipe(NamedTuple):
    """The mesh parameters, the default batch size, and the outer learning rate (None: usual)."""

    mesh: dict[str, Any]
    batch: int
    gain: float | None
    # Whether each tensor's learning rate follows the size of its weights, as in Adafactor. T5 was
    # pretrained that way, and its query weights are ten times smaller than its other matrices.
    has_relative_rates: bool
    # Whether batches with one label use `balancing` (optim/one_label.py).
    balances_labels: bool


def task_recipe(
    task: BuiltinTask,
    members: Sequence[Sequence[Example]],
    *,
    width: int | None,
    trains: Trains,
    wide_layers: int = 0,
) -> Recipe:
    """Return the defaults of a new mesh.

    Args:
        members: Each initial member's examples.
        width: The hidden size, if the model has one.
        wide_layers: The number of trained top layers of a wide text encoder; 0 for other models.
    """
    examples = sum(map(len, members))
    epochs = task_epochs(examples)
    batch = task_batch(examples, len(members), batch_bounds(task, [*chain(*members)]))
    member_steps = epochs * examples // (len(members) * batch)
    rate, is_whole_t5 = RATES[trains] * task.rate_share, trains == "all" and _is_t5(task)
    if trains == "top and output":
        # A convolutional network has no width.
        rate *= min(1.0, LEARNED_OUTPUT_WIDTH / width) if width else 1.0
    elif width and wide_layers and task.aligns_output:
        rate *= CLASSIFIER_FACTOR * min(1.0, WIDE_UNITS / (width * wide_layers))
    elif task.labels and width and trains != "adapters":
        is_aligned = task.aligns_output and trains != "output"
        factor = ALIGNED_FACTOR if is_aligned else CLASSIFIER_FACTOR
        rate *= factor * min(1.0, CLASSIFIER_WIDTH / width)
    elif width and is_whole_t5:
        rate *= max(1.0, T5_FACTOR * min(1.0, T5_WIDTH / width))
    mesh = {
        "muon_scale": 0.0,
        "learning_rate": float(f"{rate:.2g}"),
        "budget": ADAPTERS_BUDGET if trains == "adapters" else BUDGET,
        # The number follows from the data of all members, including those that join later.
        "epochs": 0.0,
        # In fine-tuning, honest members' updates are nearly orthogonal, or opposed if their labels
        # differ. Trust scores would take such members for attackers (docs/adr/0023).
        "trust": False,
        "proportional_batches": True,
        "warmup_tokens": WARMUP_EXAMPLES,
    }
    has_single_labels = all(isinstance(each.target, str) for each in chain(*members))
    if trains in ("top", "top and output") and task.labels and has_single_labels:
        mesh |= _round_length(members, member_steps)
    classifies_text = trains == "top" and task.aligns_output
    if classifies_text and "local_steps" not in mesh:
        mesh["warmup_local_steps"] = warmup_steps(batch, task.batch_range[0])
        mesh |= wide_encoder_parameters(member_steps, batch) if wide_layers else {}
    gain = CLASSIFIER_GAIN if classifies_text or trains == "top and output" else None
    return Recipe(mesh, batch, gain, is_whole_t5, classifies_text)


def batch_bounds(task: BuiltinTask, examples: Sequence[Example]) -> tuple[int, int]:
    """Return the smallest and the largest default batch size for examples of this length."""
    characters = sum(len(each.inputs) for each in examples if isinstance(each.inputs, str))
    affordable = max(task.batch, BATCH_CHARACTERS * len(examples) // max(1, characters))
    least, limit = task.batch_range
    return least, min(limit, affordable)


def output_factor(feature_norm: float, learning_rate: float) -> float:
    """Return the norm of the steps of an output layer, as a multiple of the learning rate."""
    return float(f"{OUTPUT_STEP / max(1.0, feature_norm) / learning_rate:.2g}")


def _round_length(members: Sequence[Sequence[Example]], member_steps: int) -> dict[str, Any]:
    """Return a classifier's parameters for short rounds, from the start or once they are needed."""
    labels = (dominant_label([each.target for each in examples]) for examples in members)
    return initial_parameters(short_steps(labels, member_steps))


def _is_t5(task: BuiltinTask) -> bool:
    """Whether the model is of the T5 family, which includes FLAN-T5, mT5 and ByT5."""
    return str(task.config.get("model_type")).endswith("t5")
