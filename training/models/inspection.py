"""Find the parts of a transformers model without knowing its architecture."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

# Names of position embeddings, with one row per position.
POSITIONS = re.compile(r"(^|\.)(position_embeddings|embed_positions|positions_embed|wpe|wp)$")
# The tolerance for logits, relative to the largest one. GPUs compute in bfloat16.
CPU_ROUNDING, GPU_ROUNDING = 1e-4, 3e-2


def layers_of(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Yield the model's hidden layers. Decoder layers come after encoder layers."""
    for each in module.children():
        yield from each if isinstance(each, torch.nn.ModuleList) else layers_of(each)


def output_layer(module: torch.nn.Module) -> torch.nn.Module | None:
    """Return the layer that produces the logits, if transformers exposes it."""
    head: torch.nn.Module | None = getattr(module, "get_output_embeddings", lambda: None)()
    return head


def input_of(
    layer: torch.nn.Module, module: torch.nn.Module, inputs: Mapping[str, torch.Tensor]
) -> torch.Tensor:
    """Return what one of a model's layers receives when the model evaluates these inputs."""
    seen: list[torch.Tensor] = []
    with layer.register_forward_pre_hook(lambda _, given: seen.extend(given)), evaluating(module):
        module(**inputs)
    return seen[0]


def is_frozen(module: torch.nn.Module) -> bool:
    """Whether a module has parameters and none of them is trainable."""
    return {each.requires_grad for each in module.parameters()} == {False}


def text_config(module: torch.nn.Module) -> Any:
    """Return the configuration of a model's text part, which may be the whole model."""
    config: Any = module.config
    return config.get_text_config() if hasattr(config, "get_text_config") else config


def context_length(module: torch.nn.Module) -> int | None:
    """Return the maximum sequence length of a model; None if it is unlimited.

    A table of positions may start with unused rows: RoBERTa's up to that of the padding token,
    OPT's first two.
    """
    declared = getattr(text_config(module), "max_position_embeddings", None)
    limits = [] if declared is None else [int(declared)]
    for name, table in module.named_modules():
        if isinstance(table, torch.nn.Embedding) and POSITIONS.search(name):
            unused = getattr(table, "offset", None)
            is_learned = "Sinusoidal" not in type(table).__name__
            if unused is None and is_learned and table.padding_idx is not None:
                unused = table.padding_idx + 1
            limits.append(table.num_embeddings - (unused or 0))
    return min(limits, default=None)


def bypassed_layers(module: torch.nn.Module, *names: str) -> set[torch.nn.Module]:
    """Return the layers with these names in all state-space (Mamba) mixers.

    A mixer may multiply by a layer's weight directly, which skips the layer's `forward`.
    """
    mixers = (each for each in module.modules() if type(each).__name__.endswith("Mixer"))
    return {layer for each in mixers for name, layer in each.named_children() if name in names}


def is_close(logits: torch.Tensor, expected: torch.Tensor) -> bool:
    """Whether logits differ by rounding alone."""
    rounding = (CPU_ROUNDING if expected.is_cpu else GPU_ROUNDING) * float(expected.abs().max())
    return float((logits - expected).abs().max()) <= rounding


@contextmanager
def replacing_forward(module: torch.nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Temporarily replace a module's `forward`."""
    module.forward = forward
    try:
        yield
    finally:
        del module.forward


@contextmanager
def assuming_padding() -> Iterator[None]:
    """Keep transformers from checking if an encoder's mask has padding, which waits for a GPU."""
    from transformers import masking_utils

    masks: Any = masking_utils
    original: Any = getattr(masks, "_ignore_bidirectional_mask_sdpa", None)
    masks._ignore_bidirectional_mask_sdpa = lambda mask, *more, **named: (
        mask is None and original(mask, *more, **named)
    )
    try:
        yield
    finally:
        masks._ignore_bidirectional_mask_sdpa = original


@contextmanager
def evaluating(module: torch.nn.Module) -> Iterator[None]:
    """Temporarily select evaluation mode and disable gradients."""
    training = [each for each in module.modules() if each.training]
    module.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for each in training:
            each.training = True
