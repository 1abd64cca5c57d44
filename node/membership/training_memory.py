"""Choose training settings that fit a node's memory, unless the operator has set them."""

import importlib.util
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from shoal.node.common.errors import UserError
from shoal.node.common.memory import PROCESSES_BYTES, gib, memory_facts
from shoal.node.common.progress import report_progress
from shoal.node.membership.sequence_length import SETTING, USUAL
from shoal.node.settings.node_settings import TrainSettings, load_settings
from shoal.training.device import pick_device
from shoal.training.errors import TrainingError
from shoal.training.lm.shuffled_epochs import default_step_tokens
from shoal.training.lm.step_memory import step_bytes
from shoal.training.models.config import is_by_epochs
from shoal.training.models.lora import Lora

# Ordered from the smallest slowdown to the largest; each is tried together with those before it.
SAVINGS: tuple[dict[str, object], ...] = (
    {},
    {"train.activation_checkpointing": True},
    {"train.micro_batch": 1},
    {"train.base_bits": 8},
    {"train.base_bits": 4},
)
# The fraction left free for what torch caches between steps.
SPARE = 0.1


class Fit(NamedTuple):
    """Entries for node.toml, empty for the defaults, and the bytes of a step; 0 if unknown."""

    settings: dict[str, object]
    step_bytes: int


def fit_sequence(
    settings: Mapping[str, Any],
    config: Mapping[str, Any],
    lora: Lora | None,
    *,
    sequence: int,
    nodes: int = 1,
    corpus_tokens: int = 0,
) -> tuple[int, Fit]:
    """Return a sequence length up to `sequence`, and settings with which a step fits in memory.

    The length is reduced only if it is above the default and not set by the operator. Raises like
    `fit_memory`.
    """
    while True:
        is_shortest = SETTING in settings or sequence <= USUAL
        if is_shortest and lora is None:
            return sequence, Fit({}, 0)
        try:
            fitted = _with_default_batch(settings, config, sequence, corpus_tokens)
            return sequence, fit_memory(fitted, config, lora, sequence=sequence, nodes=nodes)
        except UserError:
            if is_shortest:
                raise
        sequence = max(USUAL, sequence // 2)


def _with_default_batch(
    settings: Mapping[str, Any], config: Mapping[str, Any], sequence: int, corpus_tokens: int
) -> Mapping[str, Any]:
    """Add the batch size that a run in shuffled epochs chooses for a corpus of this size.

    corpus_tokens: 0 if the size is unknown or the run has no end, in which case batches are full.
    """
    overrides = {"train.batch", "train.processes", "train.rehearsal"} & settings.keys()
    if overrides or not corpus_tokens or not is_by_epochs(config):
        return settings
    tokens = default_step_tokens(corpus_tokens, batch=TrainSettings().batch, sequence=sequence)
    return {**settings, "train.batch": math.ceil(tokens / sequence)}


def fit_memory(
    settings: Mapping[str, Any],
    config: Mapping[str, Any],
    lora: Lora | None,
    *,
    sequence: int,
    nodes: int = 1,
) -> Fit:
    """Choose settings with which a training step fits in this machine's memory.

    `settings` are the operator's, by dotted name, and are kept. `nodes` is the number of nodes that
    share this machine. Raises UserError if nothing fits.
    """
    report_progress("estimating the memory of a training step")
    chosen = {name: value for name, value in settings.items() if name.startswith("train.")}
    device = _device(load_settings(None, chosen).train.device)
    available = int(_memory(device) * (1 - SPARE)) // nodes
    saved: dict[str, object] = {}
    needed = 0
    for saving in SAVINGS:
        # Quantising a large model takes minutes on a CPU.
        if "train.base_bits" in saving and (
            lora is None or device.type == "cpu" or importlib.util.find_spec("bitsandbytes") is None
        ):
            continue
        saved |= {name: value for name, value in saving.items() if name not in settings}
        candidate = load_settings(None, {**chosen, **saved}).train
        try:
            needed = step_bytes(
                config,
                lora,
                sequences=min(candidate.batch, candidate.micro_batch or candidate.batch),
                tokens=sequence,
                bits=candidate.base_bits,
                checkpointing=candidate.activation_checkpointing,
                holders=candidate.processes if candidate.shard_base else 1,
            )
        except (RuntimeError, TrainingError):
            # The model's code needs real tensor values, or does not support this saving.
            return Fit({}, 0)
        if needed <= available:
            return Fit(saved, needed)
    raise UserError(
        f"a training step needs {gib(needed)} of memory, but only {gib(available)} is available; "
        "use a machine with more memory, a smaller model or a shorter train.sequence"
    )


def _device(name: str) -> torch.device:
    try:
        return pick_device(name)
    except TrainingError:
        # Reported when the device is used; the node may be meant for another machine.
        return torch.device("cpu")


def _memory(device: torch.device) -> int:
    if device.type == "cuda":
        return int(torch.cuda.get_device_properties(device).total_memory)
    return memory_facts().usable - PROCESSES_BYTES
