"""A small model of Llama's form with grouped queries, and text for it."""

from collections.abc import Mapping
from typing import Any

import torch

from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel

CONFIG: Mapping[str, Any] = {
    "model_type": "llama",
    "architectures": ["LlamaForCausalLM"],
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "tie_word_embeddings": True,
}


def make(config: Mapping[str, Any] = CONFIG, seed: int = 0) -> LanguageModel:
    """With weights large enough that every layer matters."""
    model = LanguageModel(build_model(config, seed))
    for name, parameter in model.module.named_parameters():
        if "norm" not in name:
            parameter.data.mul_(5)
    return model


def texts(count: int = 2) -> list[torch.Tensor]:
    """Random tokens: int64 [4, 33] each."""
    generator = torch.Generator().manual_seed(1)
    return [torch.randint(0, 256, (4, 33), generator=generator) for _ in range(count)]


def logits(model: LanguageModel) -> torch.Tensor:
    """What a model predicts after some of the text."""
    model.module.eval()
    with torch.no_grad():
        found: torch.Tensor = model.module(input_ids=texts()[0], use_cache=False).logits
    return found
