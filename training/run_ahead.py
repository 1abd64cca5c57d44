"""Avoid CPU-GPU synchronisation, so that the CPU can queue steps ahead of the GPU.

Reading a value from the GPU synchronises, and so does copying from pageable memory.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from shoal.training.models.sharded_base import layers_of


def sent(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return a tensor on `device`, without waiting for it to arrive."""
    if device.type == "cuda" and tensor.device.type == "cpu" and not tensor.is_sparse:
        # Only pinned memory can be copied asynchronously.
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=True)


def compile_layers(module: torch.nn.Module) -> None:
    """Compile each layer on its first call, which leaves fewer operations to queue.

    Compiling the whole model would take minutes, and would be repeated for each number of targets.
    """
    for layer in layers_of(module):
        layer.compile()


@contextmanager
def declaring_packing(*, several: bool) -> Iterator[None]:
    """Tell transformers whether sequences are packed, which it would otherwise read from the
    GPU."""
    from transformers import masking_utils

    transformers_masks: Any = masking_utils

    def numbered(positions: torch.Tensor) -> torch.Tensor | None:
        """The number of each token's document in its sequence, from 0."""
        if not several:
            return None
        before = torch.cat((positions[:, :1] - 1, positions[:, :-1]), dim=1)
        return (positions != before + 1).cumsum(-1)

    # A version without this function either synchronises or does not check at all.
    asking = getattr(transformers_masks, "find_packed_sequence_indices", None)
    transformers_masks.find_packed_sequence_indices = numbered
    try:
        yield
    finally:
        transformers_masks.find_packed_sequence_indices = asking
