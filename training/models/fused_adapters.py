"""A frozen linear layer and its LoRA adapter as one operation, for a CPU.

peft computes the adapter's output separately, scales it and adds it. In a small model, these passes
over memory take about a tenth of a step. Here the adapter's product is accumulated directly into
the base's, in the forward and the backward pass.
"""

from functools import partial
from typing import Any

import torch
from torch.nn import functional

from shoal.training.models.frozen import STORAGE_DTYPE, FrozenLinear


def fuse_adapters(module: torch.nn.Module) -> None:
    """Speed up the layers that `add_adapters` made, while they compute in their stored type."""
    layer: Any
    for layer in module.modules():
        if hasattr(layer, "cast_input_dtype_enabled"):
            # peft would convert each input to float32, only for autocast to convert it back.
            layer.cast_input_dtype_enabled = False
        if type(getattr(layer, "base_layer", None)) is FrozenLinear:
            (name,) = layer.lora_A
            parts = layer.base_layer, layer.lora_A[name], layer.lora_B[name]
            layer.forward = partial(_forward, layer, parts, layer.scaling[name])


def _forward(
    layer: Any, parts: tuple[torch.nn.Linear, ...], scale: float, inputs: torch.Tensor
) -> Any:
    base, down, up = parts
    dtype = STORAGE_DTYPE if torch.is_autocast_enabled("cpu") else inputs.dtype
    if layer.merged or base.weight.dtype != dtype:
        return type(layer).forward(layer, inputs)
    rows = inputs.reshape(-1, base.in_features).to(dtype)
    outputs = _Adapted.apply(  # type: ignore[no-untyped-call]
        rows, base.weight, base.bias, down.weight, up.weight, scale
    )
    return outputs.view(*inputs.shape[:-1], base.out_features)


class _Adapted(torch.autograd.Function):
    """x W^T + b + scale x A^T B^T of a matrix x, with gradients for x, A (`down`) and B (`up`)."""

    @staticmethod
    def forward(
        ctx: Any,
        rows: torch.Tensor,
        weight: torch.Tensor,
        bias: torch.Tensor | None,
        down: torch.Tensor,
        up: torch.Tensor,
        scale: float,
    ) -> torch.Tensor:
        down, up, ctx.scale = down.to(rows.dtype), up.to(rows.dtype), scale
        hidden = functional.linear(rows, down).mul_(scale)
        ctx.save_for_backward(rows, hidden, weight, down, up)
        return functional.linear(rows, weight, bias).addmm_(hidden, up.T)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (gradient,), (rows, hidden, weight, down, up) = gradients, ctx.saved_tensors
        of_hidden = (gradient @ up).mul_(ctx.scale)
        of_rows = (gradient @ weight).addmm_(of_hidden, down) if ctx.needs_input_grad[0] else None
        return of_rows, None, None, of_hidden.T @ rows, (hidden.T @ gradient).T, None
