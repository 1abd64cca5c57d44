"""Products with frozen weights that are converted for each pass, so that no copy is kept."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.nn import functional

# Yields blocks of the rows of a layer's weights, in the given type.
Weights = Callable[[torch.dtype], Iterator[torch.Tensor]]


def autocast_type(inputs: torch.Tensor) -> torch.dtype | None:
    """Return the type in which autocast multiplies these inputs, or None if it is off."""
    device = inputs.device.type
    is_on = not inputs.is_meta and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_on else None


class Product(torch.autograd.Function):
    """x W^T + b, with a gradient for x alone."""

    # For gradients of single records (privacy/record_gradients.py).
    generate_vmap_rule = True

    @staticmethod
    def forward(inputs: torch.Tensor, weights: Weights, bias: torch.Tensor | None) -> torch.Tensor:
        dtype = autocast_type(inputs) or inputs.dtype
        inputs = inputs.to(dtype)
        parts = [functional.linear(inputs, block) for block in weights(dtype)]
        product = parts[0] if len(parts) == 1 else torch.cat(parts, -1)
        return product if bias is None else product + bias.to(dtype)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: torch.Tensor) -> None:
        ctx.weights = inputs[1]

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, None, None]:
        return input_gradient(gradients[0], ctx.weights), None, None


def input_gradient(gradient: torch.Tensor, weights: Weights) -> torch.Tensor:
    """Return g W, in the type of g."""
    total, start = None, 0
    for block in weights(gradient.dtype):
        part = gradient[..., start : start + len(block)] @ block
        total, start = part if total is None else total + part, start + len(block)
    assert total is not None, "a layer has weights"
    return total
