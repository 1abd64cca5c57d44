"""Choose the sequence length, and settings with which a step fits in memory."""

import importlib.util
import math
from typing import cast

from shoal.training.base_size import BASE_SHARE
from shoal.training.device import free_memory, pick_device
from shoal.training.errors import TrainingError
from shoal.training.lm.build import count_parameters, outline
from shoal.training.lm.repeated_prompts import NO_REPETITION, Repetition
from shoal.training.lm.shuffled_epochs import default_step_tokens
from shoal.training.lm.step_memory import is_float32_cpu, prefers_float32_base, step_bytes
from shoal.training.lm.summary import Summary
from shoal.training.models.frozen import BITS, frozen_bytes, loading_bytes
from shoal.training.optional import seam
from shoal.training.settings import Defaults, Machine, TrainingOptions, WorkloadSettings

USUAL = TrainingOptions().sequence
# The longest default. Longer sequences make steps much slower, so the user has to ask for them.
LONGEST = 2048
# The share of conversations that must fit into one sequence. The others are split, so parts of
# their answers are trained without the prompt. It is higher in shuffled epochs, where the size of
# a step does not grow with the sequence length.
SHARE, EPOCHS_SHARE = 0.9, 0.99
# Ordered from the smallest slowdown to the largest; each is tried together with those before it.
SAVINGS: tuple[dict[str, object], ...] = (
    {},
    {"activation_checkpointing": True},
    {"micro_batch": 1},
    {"base_bits": 8},
    {"base_bits": 4},
)
# The fraction left free for what torch caches between steps.
SPARE = 0.1
# The sizes of models that get 8-bit products by default. Smaller ones gain little, and the
# gradients of a model of 1.7 billion parameters are noticeably less accurate.
INT8_PARAMETERS = range(50_000_000, 500_000_000)
# The default also requires that a step, with the 8-bit weights, fits in this share of the memory.
INT8_MEMORY_SHARE = 0.6
# The largest default batch on a GPU.
BATCH_MAX = 128


def fitting_sequence(
    settings: WorkloadSettings, context: int | None, data: Summary | None = None
) -> int:
    """Return the user's sequence length, or one that suits the data and the model's context.

    Raises TrainingError if the user's length exceeds the context.
    """
    if "sequence" in settings.model_fields_set:
        require_context(settings.sequence, context)
        return settings.sequence
    length, share = USUAL, EPOCHS_SHARE if settings.recipe.fine_tunes else SHARE
    while data and data.conversations and length < min(LONGEST, data.length_at(share)):
        length *= 2
    return min(length, context or length)


def require_context(sequence: int, context: int | None) -> None:
    """Raise TrainingError if a sequence is longer than the model's context."""
    if context is not None and sequence > context:
        raise TrainingError(
            f"train.sequence is {sequence}, but the model's context length is {context} tokens; "
            f"set it to {context} or less"
        )


def fit_memory(
    settings: WorkloadSettings,
    machine: Machine,
    *,
    sequence: int,
    corpus_tokens: int = 0,
    repetition: Repetition = NO_REPETITION,
) -> Defaults:
    """Choose savings with which a step fits; raises TrainingError if there are none.

    The sequence is shortened only if it is above the default and not set by the user.
    `corpus_tokens` is 0 if the size is unknown or the run has no end, so that batches are full.
    """
    chosen = settings.model_fields_set
    is_shortest = "sequence" in chosen or sequence <= USUAL
    if is_shortest and settings.lora is None:
        return Defaults({"sequence": sequence})
    step: dict[str, object] = {"sequence": sequence}
    # Synthetic questions can enlarge a step up to the full batch.
    if _has_default_batch(settings, corpus_tokens) and not settings.sentence_encoder:
        tokens = default_step_tokens(
            corpus_tokens,
            batch=settings.batch,
            sequence=sequence,
            parameters=count_parameters(settings.model),
            repetition=repetition,
        )
        step["batch"] = math.ceil(tokens / sequence)
    available = _available(_gpu_bytes(settings.device) or machine.memory_bytes, machine)
    savings: dict[str, object] = {}
    for saving in (each for each in SAVINGS if _may_quantise(settings) or "base_bits" not in each):
        savings |= {name: value for name, value in saving.items() if name not in chosen}
        try:
            needed = step_bytes(settings.model_copy(update=step | savings))
        except Exception:
            # The model's code needs real tensor values, or does not support this saving. If it
            # cannot train at all, the trial step says why.
            return fit_base(settings, machine, sequence=sequence)
        if needed <= available:
            return Defaults({"sequence": sequence}, savings, needed)
    if not is_shortest:
        shorter = max(USUAL, sequence // 2)
        return fit_memory(
            settings, machine, sequence=shorter, corpus_tokens=corpus_tokens, repetition=repetition
        )
    raise _too_little(settings, needed, available)


def fit_base(settings: WorkloadSettings, machine: Machine, *, sequence: int) -> Defaults:
    """Choose `base_bits` by the base model alone, if a step's activations cannot be counted.

    Raises TrainingError if it does not fit.
    """
    if settings.lora is None or settings.shard_base:
        return Defaults({"sequence": sequence})
    module = outline(settings.model)
    available = _available(_gpu_bytes(settings.device) or machine.memory_bytes, machine)
    choices = BITS if _may_quantise(settings) else (settings.base_bits,)
    for bits in choices:
        needed = frozen_bytes(module, bits) + loading_bytes(module, bits)
        # Fewer bits are better than a base that leaves no memory for the rest.
        if needed <= available * (1 if bits == choices[-1] else BASE_SHARE):
            savings = {} if bits == settings.base_bits else {"base_bits": bits}
            return Defaults({"sequence": sequence}, savings, needed)
    raise _too_little(settings, needed, available)


def _may_quantise(settings: WorkloadSettings) -> bool:
    return _is_bits_open(settings) and importlib.util.find_spec("bitsandbytes") is not None


def _is_bits_open(settings: WorkloadSettings) -> bool:
    is_chosen = "base_bits" in settings.model_fields_set or settings.shard_base
    return settings.lora is not None and not is_chosen


def _too_little(settings: WorkloadSettings, needed: int, available: int) -> TrainingError:
    advice = "use a machine with more memory, a smaller model or a shorter train.sequence"
    if _is_bits_open(settings) and not _may_quantise(settings):
        advice = f"install Shoal's extra bitsandbytes to quantise the base model, or {advice}"
    return TrainingError(
        f"a training step needs {needed / 2**30:.1f} GiB of memory, but only "
        f"{available / 2**30:.1f} GiB is available; {advice}"
    )


def grow_batch(
    settings: WorkloadSettings, machine: Machine, fit: Defaults, *, corpus_tokens: int
) -> Defaults:
    """Double the batch of `fit_memory`'s result while a GPU has memory and the data calls for it.

    A CPU is as fast per token with the default batch, so it keeps the more frequent steps.
    """
    if fit.savings or not _has_default_batch(settings, corpus_tokens):
        return fit
    available = _available(_gpu_bytes(settings.device), machine)
    sequence = cast(int, fit.settings["sequence"])
    tokens = default_step_tokens(corpus_tokens // machine.nodes, batch=BATCH_MAX, sequence=sequence)
    batch = settings.batch
    while available and (batch := 2 * batch) * sequence <= tokens:
        larger = {**fit.settings, "batch": batch}
        try:
            needed = step_bytes(settings.model_copy(update=larger))
        except RuntimeError, TrainingError:
            break
        if needed > available:
            break
        fit = Defaults(larger, fit.savings, needed)
    return fit


def with_int8(settings: WorkloadSettings, machine: Machine, fit: Defaults) -> Defaults:
    """Turn on 8-bit products if they apply, and their copies of the base model fit in memory."""
    if not fit.step_bytes or int8_obstacle(settings):
        return fit
    parameters = count_parameters(settings.model)
    needed = fit.step_bytes + seam.INT8_BYTES_PER_WEIGHT * parameters
    if "int8" in settings.model_fields_set:
        return fit._replace(step_bytes=needed) if settings.int8 else fit
    has_room = needed <= INT8_MEMORY_SHARE * _available(machine.memory_bytes, machine)
    if parameters not in INT8_PARAMETERS or not has_room or not prefers_float32_base(settings):
        return fit
    return fit if fit.savings else Defaults({**fit.settings, "int8": True}, {}, needed)


def int8_obstacle(settings: WorkloadSettings) -> str:
    """Return the end of a sentence on why a node cannot use 8-bit products, or "" if it can."""
    if settings.lora is None or settings.base_bits != 16:
        return "without LoRA on a 16-bit base model"
    if settings.privacy is not None or settings.compile or settings.shard_base:
        return "with differential privacy, compile or shard_base"
    if not is_float32_cpu(settings.device):
        return "on a GPU, or on a CPU with bfloat16 instructions"
    return "" if seam.has_int8() else "without an x86 CPU with AVX2"


def _has_default_batch(settings: WorkloadSettings, corpus_tokens: int) -> bool:
    """Whether the size of a step follows from the size of the corpus."""
    is_fitted = corpus_tokens > 0 and settings.recipe.fine_tunes
    return is_fitted and not settings.model_fields_set & {"batch", "processes", "rehearsal"}


def _available(memory_bytes: int, machine: Machine) -> int:
    return int(memory_bytes * (1 - SPARE)) // machine.nodes


def _gpu_bytes(name: str) -> int:
    """Return the free memory of the named device, or 0 if it is the CPU."""
    try:
        device = pick_device(name)
    except TrainingError:
        # Reported when the device is used; the node may be meant for another machine.
        return 0
    return 0 if device.type == "cpu" else free_memory(device)
