"""Store a frozen base model in less memory than float32.

Embeddings and the output layer are stored in bfloat16, the type in which most models are published.
Linear layers are stored in bfloat16, 8 bits or 4 bits. CPUs without bfloat16 instructions are many
times slower in that type, and none computes in 8 or 4 bits. In those cases each layer is converted
for its forward pass and again for its backward pass. A small model that is not quantised can stay
in float32 instead.

Source: 4-bit weights as in QLoRA (Dettmers et al., 2023), implemented by bitsandbytes.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, cast

import torch
from torch.nn import functional

from shoal.training.errors import TrainingError
from shoal.training.models.inspection import bypassed_layers, output_layer

STORAGE_DTYPE = torch.bfloat16
BITS = (16, 8, 4)
# The quantisation block size, by number of bits.
BLOCK = {8: 256, 4: 64}
# The most values that `convert_to_float32` converts, 1 GiB in float32.
READY_VALUES = 1 << 28
# A CPU converts this many weights at a time. They stay in its cache, whereas a copy of a whole
# large layer needs new pages from the system, which costs more than the product.
CONVERTED_VALUES = 1 << 20
# Yields blocks of the rows of a layer's weights, in the given type.
Weights = Callable[[torch.dtype], Iterator[torch.Tensor]]


def autocast_type(inputs: torch.Tensor) -> torch.dtype | None:
    """Return the type in which autocast multiplies these inputs, or None if it is off."""
    device = inputs.device.type
    is_on = not inputs.is_meta and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_on else None


class _Product(torch.autograd.Function):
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


class FrozenLinear(torch.nn.Linear):
    """A linear layer whose weights do not change."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the product, in the type of autocast or else in that of the inputs."""
        if (autocast_type(inputs) or inputs.dtype) == self.weight.dtype:
            return super().forward(inputs)
        return self.product(inputs)

    def product(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the product, converting the weights only for its duration."""
        product: torch.Tensor = _Product.apply(inputs, self.weights, self.bias)
        return product

    def weights(self, dtype: torch.dtype) -> Iterator[torch.Tensor]:
        """Yield the weights in a type, in blocks of rows. Each block overwrites the last one."""
        if not self.weight.is_cpu or self.weight.dtype == dtype:
            yield self.weight.to(dtype)
            return
        blocks = torch.split(self.weight, max(1, CONVERTED_VALUES // self.in_features))
        buffer = torch.empty_like(blocks[0], dtype=dtype)
        for block in blocks:
            yield buffer[: len(block)].copy_(block)


class PackedLinear(FrozenLinear):
    """A frozen linear layer that is quantised to 8 or 4 bits."""

    _unpack: Callable[[torch.Tensor], torch.Tensor]

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the product with the dequantised weights."""
        return self.product(inputs)

    def pack(self, bits: int, device: torch.device) -> None:
        """Quantise the weights and move them to `device`."""
        from bitsandbytes import functional as packing

        # Quantise on the target device, since a CPU needs minutes for a large model.
        values = self.weight.data.to(device)
        if bits == 4:
            packed, state = packing.quantize_4bit(
                values, blocksize=BLOCK[bits], compress_statistics=True, quant_type="nf4"
            )
            self._unpack = partial(packing.dequantize_4bit, quant_state=state)
        else:
            packed, state = packing.quantize_blockwise(values, blocksize=BLOCK[bits])
            self._unpack = partial(packing.dequantize_blockwise, quant_state=state)
        self.weight = torch.nn.Parameter(packed, requires_grad=False)
        if packed.is_meta:  # bitsandbytes would reuse its meta lookup table for real weights.
            packing.name2qmap.clear()

    def weights(self, dtype: torch.dtype) -> Iterator[torch.Tensor]:
        """Yield the dequantised weights as one block."""
        yield self._unpack(self.weight).to(dtype)


class FrozenEmbedding(torch.nn.Embedding):
    """An embedding whose rows do not change."""

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the rows as float32."""
        return super().forward(tokens).float()


FROZEN_CLASSES: dict[type[torch.nn.Module], type[torch.nn.Module]] = {
    torch.nn.Linear: FrozenLinear,
    torch.nn.Embedding: FrozenEmbedding,
}


def freeze(module: torch.nn.Module, *, bits: int = 16, device: torch.device | None = None) -> None:
    """Freeze a pretrained model and reduce its memory.

    Linear layers are stored in `bits`, embeddings and the output layer in bfloat16, and the rest in
    float32. `device` is where it will run. Raises TrainingError if bitsandbytes is needed but
    missing.
    """
    assert bits in BITS, f"{bits} bits"
    module.requires_grad_(False)
    held, bypassed = set(), bypassed_layers(module, "dt_proj")
    for each in module.modules():
        # Subclasses may compute in another way.
        if type(each) in FROZEN_CLASSES and each not in bypassed:
            each.__class__ = FROZEN_CLASSES[type(each)]
            held |= {id(tensor) for tensor in each.parameters(recurse=False)}
        elif isinstance(each, torch.nn.Embedding):
            # Its weights may be those of the output layer.
            each.register_forward_hook(lambda layer, inputs, rows: rows.float())
    for tensor in (*module.parameters(), *module.buffers()):
        if tensor.is_floating_point():
            tensor.data = tensor.data.to(STORAGE_DTYPE if id(tensor) in held else torch.float32)
    if bits < 16:
        _pack(module, bits, device or torch.device("cpu"))


def _pack(module: torch.nn.Module, bits: int, device: torch.device) -> None:
    try:
        import bitsandbytes  # noqa: F401
    except ImportError:
        raise TrainingError(
            f"base_bits = {bits} needs bitsandbytes; "
            "run pip install '.[lora,bitsandbytes]' in a clone of Shoal"
        ) from None
    # The output layer is the most sensitive to quantisation, and may be tied to the embeddings.
    head = output_layer(module)
    layers = [each for each in module.modules() if type(each) is FrozenLinear and each is not head]
    for layer in layers:
        layer.__class__ = PackedLinear
        cast(PackedLinear, layer).pack(bits, device)


def convert_to_float32(modules: Iterable[torch.nn.Module]) -> None:
    """Convert modules that every step uses to float32, if they are small enough."""
    held = {id(each): each for module in modules for each in module.parameters()}.values()
    rounded = [each for each in held if each.dtype == STORAGE_DTYPE]
    if sum(each.numel() for each in rounded) <= READY_VALUES:
        for each in rounded:
            each.data = each.data.float()


def is_compact(module: torch.nn.Module) -> bool:
    """Whether `freeze` has prepared this module."""
    return any(isinstance(each, FrozenLinear) for each in module.modules())
