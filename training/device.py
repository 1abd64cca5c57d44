"""The device for training, the CPU or an NVIDIA GPU, and transfers to it."""

import os
import re
from collections.abc import Mapping
from typing import Any

import torch

from shoal.training.errors import TrainingError

# The model-sized vectors on a GPU that also keeps the node's residual: weights, gradient, two
# moments, residual, the round's starting point, and two deltas.
VECTORS = 8
# The rest of the GPU is for activations.
SHARE_MAX = 0.5


def pick_device(name: str) -> torch.device:
    """Return the torch device for "auto", "cpu", "cuda" or "cuda:N".

    "auto" is the first GPU if there is one that torch has code for, else the CPU. Raises
    TrainingError for other names, and for a GPU that is missing or too old.
    """
    if not re.fullmatch(r"auto|cpu|cuda(:\d{1,3})?", name):
        raise TrainingError(f'unknown device "{name}"; use auto, cpu, cuda or cuda:N')
    if name == "auto":
        return torch.device("cuda" if _has_usable_gpu() else "cpu")
    device = torch.device(name)
    if device.type == "cuda":
        _require_cuda(name, device.index or 0)
    return device


def multiplies_bfloat16(device: torch.device) -> bool:
    """Whether the device has instructions for bfloat16; otherwise torch emulates them, many times
    slower than float32."""
    if device.type == "cuda":
        return torch.cuda.get_device_capability(device) >= (8, 0)
    if "ONEDNN_MAX_CPU_ISA" in os.environ:
        # oneDNN, which would use them, may be restricted.
        return False
    # Older versions of torch lack this function.
    has = getattr(torch.cpu, "get_capabilities", dict[str, Any])()
    return bool(has.get("amx_bf16") or has.get("avx512_bf16"))


def keeps_residual(device: torch.device, parameters: int) -> bool:
    """Whether the device is a GPU with enough memory for the model and the node's residual."""
    if device.type != "cuda":
        return False
    total = torch.cuda.get_device_properties(device).total_memory
    return 4 * VECTORS * parameters <= SHARE_MAX * total


def device_of_rank(device: str, rank: int) -> str:
    """Return the device of a rank: the GPUs from `device` on, one each, or the CPU for all."""
    if device == "auto" and not _has_usable_gpu():
        return "cpu"
    if device == "cpu":
        return device
    return f"cuda:{int(device.partition(':')[2] or 0) + rank}"


def to_device(batch: Any, device: torch.device) -> Any:
    """Move the tensors in any containers to `device`, without waiting for them to arrive."""
    if isinstance(batch, torch.Tensor):
        if device.type == "cuda" and batch.device.type == "cpu" and not batch.is_sparse:
            # Only pinned memory can be copied asynchronously.
            batch = batch.contiguous().pin_memory()
        return batch.to(device, non_blocking=True)
    if isinstance(batch, Mapping):
        return {key: to_device(value, device) for key, value in batch.items()}
    if isinstance(batch, tuple | list):
        values = [to_device(value, device) for value in batch]
        return type(batch)(*values) if hasattr(batch, "_fields") else type(batch)(values)
    return batch


def _has_usable_gpu() -> bool:
    return torch.cuda.is_available() and _has_code(0)


def _has_code(index: int) -> bool:
    """Whether torch has kernels for this GPU, or PTX code that it can compile for it."""
    own = torch.cuda.get_device_capability(index)
    for kind, digits in re.findall(r"(sm|compute)_(\d+)", " ".join(torch.cuda.get_arch_list())):
        built = divmod(int(digits), 10)
        if built <= own and (kind == "compute" or built[0] == own[0]):
            return True
    # AMD's architectures have other names.
    return torch.version.hip is not None


def _require_cuda(name: str, index: int) -> None:
    if not torch.cuda.is_available():
        why = (
            "this torch was built without CUDA"
            if torch.version.cuda is None
            else "torch finds no NVIDIA GPU"
        )
        raise TrainingError(f"device {name} is not available: {why}; use auto or cpu")
    count = torch.cuda.device_count()
    if index >= count:
        raise TrainingError(
            f"device {name} does not exist: there are {count} GPUs; the last is cuda:{count - 1}"
        )
    if not _has_code(index):
        raise TrainingError(
            f"device {name} is too old: this PyTorch build has no kernels for it; use auto or cpu, "
            "or install a build for an older CUDA version"
        )
