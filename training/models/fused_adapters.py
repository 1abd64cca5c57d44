"""A frozen linear layer and its LoRA adapter as one operation, for a CPU.

peft computes the adapter's output separately, scales it and adds it. In a small model, these passes
over memory take about a tenth of a step. Here the adapter's product is accumulated directly into
the base's, in the forward and the backward pass.
"""

from functools import partial
from typing import Any

import torch

from shoal.training.models.frozen import STORAGE_DTYPE, FrozenLinear
from shoal.training.models.int8_products import Products


def fuse_adapters(module: torch.nn.Module) -> None:
    """Speed up the layers that `add_adapters` made, unless their weights have to be converted."""
    layer: Any
    for layer in module.modules():
        if hasattr(layer, "cast_input_dtype_enabled"):
            # peft would convert each input to float32, only for autocast to convert it back.
            layer.cast_input_dtype_enabled = False
        if type(getattr(layer, "base_layer", None)) is FrozenLinear:
            (name,) = layer.lora_A
            parts = layer.base_layer, layer.lora_A[name], layer.lora_B[name]
            layer.forward = partial(_forward, layer, parts, layer.scaling[name])


def _forward(layer: Any, parts: tuple[Any, ...], scale: float, inputs: torch.Tensor) -> Any:
    base, down, up = parts
    dtype = STORAGE_DTYPE if torch.is_autocast_enabled("cpu") else inputs.dtype
    products = base.step_products(inputs)
    if products is None and base.weight.dtype == dtype:
        products = Products.exact(base.weight)
    if layer.merged or products is None:
        return type(layer).forward(layer, inputs)
    rows = inputs.reshape(-1, base.in_features).to(dtype)
    outputs = _Adapted.apply(  # type: ignore[no-untyped-call]
        rows, products, base.bias, down.weight, up.weight, scale
    )
    return outputs.view(*inputs.shape[:-1], base.out_features)


class _Adapted(torch.autograd.Function):
    """x W^T + b + scale x A^T B^T of a matrix x, with gradients for x, A (`down`) and B (`up`)."""

    @staticmethod
    def forward(
        ctx: Any,
        rows: torch.Tensor,
        base: Products,
        bias: torch.Tensor | None,
        down: torch.Tensor,
        up: torch.Tensor,
        scale: float,
    ) -> torch.Tensor:
        down, up, ctx.base, ctx.scale = down.to(rows.dtype), up.to(rows.dtype), base, scale
        hidden = _narrow_product(rows, down.T).mul_(scale)
        ctx.save_for_backward(rows, hidden, down, up)
        outputs = base.forward(rows).addmm_(hidden, up.T)
        return outputs if bias is None else outputs.add_(bias)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (gradient,), (rows, hidden, down, up) = gradients, ctx.saved_tensors
        of_hidden, of_rows = _narrow_product(gradient, up).mul_(ctx.scale), None
        if ctx.needs_input_grad[0]:
            of_rows = ctx.base.backward(gradient).addmm_(of_hidden, down)
        return of_rows, None, None, of_hidden.T @ rows, (hidden.T @ gradient).T, None


def _narrow_product(rows: torch.Tensor, narrow: torch.Tensor) -> torch.Tensor:
    # MKL computes a float32 result with few rows much faster than one with few columns.
    return (narrow.T @ rows.T).T if rows.dtype == torch.float32 else rows @ narrow
