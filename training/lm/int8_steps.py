"""Turn on 8-bit products for a language model's training steps, if the model tolerates them."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch.nn import functional

from shoal.training.lm.model import LanguageModel
from shoal.training.models.frozen import FrozenLinear
from shoal.training.models.inspection import evaluating, output_layer
from shoal.training.models.int8_products import Int8Matrix, Products, Quantiser, is_worthwhile
from shoal.training.models.sampled_products import sampled_product

# The predictions for this many tokens may change by at most this KL divergence, in nats per token.
PROBE_TOKENS, DIVERGENCE_LIMIT = 64, 0.1


def use_int8(model: LanguageModel, tokens: torch.Tensor, *, is_chat: bool) -> bool:
    """Try the products on some text, int64 [1, n]. Returns whether they stay on."""
    quantise, output = Quantiser(), getattr(output_layer(model.module), "weight", None)
    layers = [
        each
        for each in model.module.modules()
        if type(each) is FrozenLinear and not each.weight.requires_grad
    ]
    for layer in layers:
        layer.in_int8 = _products(layer.weight, quantise, is_output=layer.weight is output)
    # In some models, rounding spoils the prediction after the first token and hardly any other.
    # A chat is not trained on that prediction.
    if divergences(model, tokens)[int(is_chat) :].mean() <= DIVERGENCE_LIMIT:
        return True
    for layer in layers:
        layer.in_int8 = None
    return False


@contextmanager
def evaluating_in_int8(module: torch.nn.Module) -> Iterator[None]:
    """Like `evaluating`, but the layers that have 8-bit products use them."""
    with evaluating(module):
        layers = [each for each in module.modules() if isinstance(each, FrozenLinear)]
        for layer in layers:
            layer.train()
        try:
            yield
        finally:
            for layer in layers:
                layer.eval()


def divergences(model: LanguageModel, tokens: torch.Tensor) -> torch.Tensor:
    """Return how much the 8-bit products change each token's prediction."""
    exact = model.logits(tokens)[0].log_softmax(-1)
    with evaluating_in_int8(model.module):
        found = model.module(input_ids=tokens, **model.no_cache).logits[0].float().log_softmax(-1)
    return functional.kl_div(found, exact, reduction="none", log_target=True).sum(-1)


def _products(weight: torch.Tensor, quantise: Quantiser, *, is_output: bool) -> Products | None:
    if not is_worthwhile(weight):
        return None
    forward, backward = (Int8Matrix(weight, quantise, transposed=each) for each in (False, True))
    return Products(forward, partial(sampled_product, weight=weight) if is_output else backward)
