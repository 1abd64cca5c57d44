"""Estimate the memory of a training step without allocating it.

The step runs on torch's meta device, whose tensors have shapes but no data. Each tensor is counted
from its creation until its last reference is gone.
"""

import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from shoal.training.device import multiplies_bfloat16, pick_device
from shoal.training.errors import TrainingError
from shoal.training.lm.build import outline
from shoal.training.lm.model import LanguageModel
from shoal.training.models.adapters import add_adapters
from shoal.training.models.frozen import convert_to_float32, freeze, loading_bytes
from shoal.training.models.inspection import layers_of
from shoal.training.settings import WorkloadSettings

META = torch.device("meta")
# The optimiser's two moments, float32.
MOMENTS_BYTES = 8


class Tensors(TorchDispatchMode):
    """Tracks the total bytes of all live tensors, and their maximum in `peak`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.held = self.peak = 0
        self._known: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run an operation and count what it returns."""
        if func is torch.ops.aten._local_scalar_dense.default:
            # transformers checks whether the batch has no padding, which meta tensors cannot
            # answer.
            return True
        result = func(*args, **(kwargs or {}))
        for each in tree_leaves(result):
            if isinstance(each, torch.Tensor) and each.untyped_storage() not in self._known:
                storage = each.untyped_storage()
                self._known.add(storage)
                self.held += storage.nbytes()
                weakref.finalize(storage, self._drop, storage.nbytes())
        self.peak = max(self.peak, self.held)
        return result

    def _drop(self, size: int) -> None:
        self.held -= size


def step_bytes(settings: WorkloadSettings) -> int:
    """Return the peak bytes of a step, including weights, optimiser state and activations.

    Activations are counted as float32, although most take half of that in bfloat16. Raises
    TrainingError like `build_model`, and RuntimeError if the model's code reads tensor values.
    """
    lora, holders = settings.lora, settings.processes if settings.shard_base else 1
    shape = (min(settings.batch, settings.micro_batch or settings.batch), settings.sequence + 1)
    with Tensors() as tensors:
        module, loading = outline(settings.model), 0
        if lora is not None:
            loading = loading_bytes(module, settings.base_bits) if is_cpu(settings.device) else 0
            module = module.bfloat16()
            freeze(module, bits=settings.base_bits, device=META)
            with META:
                add_adapters(module, lora)
        if prefers_float32_base(settings) and is_float32_cpu(settings.device):
            convert_to_float32([module])
        model = LanguageModel(module, META)
        if settings.activation_checkpointing:
            model.checkpoint_activations()
        model.chunks_loss = holders == 1
        # Real loading converts one tensor at a time.
        tensors.peak = tensors.held + loading
        loss = model.loss(torch.zeros(shape, dtype=torch.long), np.random.default_rng(0))
        loss.backward()  # type: ignore[no-untyped-call]
    needed: int = tensors.peak + MOMENTS_BYTES * model.size
    return needed - _held_by_others(module, holders)


def prefers_float32_base(settings: WorkloadSettings) -> bool:
    """Whether a CPU without bfloat16 products may keep a small frozen base in float32.

    That doubles the base's memory, but converting it in each pass takes a fifth of a short step.
    """
    saves_memory = settings.activation_checkpointing or settings.shard_base
    return settings.lora is not None and settings.base_bits == 16 and not saves_memory


def is_cpu(name: str) -> bool:
    """Whether the named device is this machine's CPU."""
    try:
        return pick_device(name).type == "cpu"
    except TrainingError:
        # The node may be meant for another machine.
        return False


def is_float32_cpu(name: str) -> bool:
    """Whether the named device is a CPU without bfloat16 instructions."""
    return is_cpu(name) and not multiplies_bfloat16(torch.device("cpu"))


def _held_by_others(module: torch.nn.Module, holders: int) -> int:
    """Return the bytes of the base model that other processes hold.

    Two layers are gathered at any time: the one in use and the next.
    """
    layers = sorted(
        sum(each.nbytes for each in layer.parameters() if not each.requires_grad)
        for layer in layers_of(module)
    )
    return sum(layers[:-2]) * (holders - 1) // holders
