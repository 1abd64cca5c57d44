"""Attention for training with bfloat16 products on a CPU.

The backward pass of PyTorch's CPU kernel is several times slower in bfloat16 than in float32 for
short sequences, and no faster for long ones.
"""

from functools import cache
from typing import Any

import torch


@cache
def train_attention_in_float32() -> None:
    """Make transformers' SDPA use float32 under a CPU's autocast, if it needs a gradient.

    This applies to all models in the process.
    """
    from transformers import AttentionInterface

    interface: Any = AttentionInterface
    original = interface()["sdpa"]

    def attend(module: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        # The first arguments are the query, key and value.
        needs_gradient = any(each.is_cpu and each.requires_grad for each in args[:3])
        if not (needs_gradient and torch.is_autocast_enabled("cpu")):
            return original(module, *args, **kwargs)
        options = {name: _widened(each) for name, each in kwargs.items()}
        with torch.autocast("cpu", enabled=False):
            return original(module, *map(_widened, args), **options)

    interface.register("sdpa", attend)


def _widened(value: Any) -> Any:
    is_narrow = isinstance(value, torch.Tensor) and value.dtype == torch.bfloat16
    return value.float() if is_narrow else value
