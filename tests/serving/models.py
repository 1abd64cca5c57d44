"""Small models to continue text with."""

from typing import Any

import torch

from shoal.serving.sampling import Sampling
from shoal.serving.text_format import Stream
from shoal.serving.text_model import TextModel
from shoal.training.lm.build import build_model
from shoal.training.lm.generation_settings import GenerationSettings
from shoal.training.lm.tokenizer import ByteTokenizer

SMALL: dict[str, Any] = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 1024,
    "bos_token_id": 0,
    "eos_token_id": 0,
}


def make_model(seed: int = 0, **changes: Any) -> TextModel:
    return text_model(build_model({**SMALL, **changes}, seed=seed))


def text_model(module: torch.nn.Module, **said: Any) -> TextModel:
    """said: what generation_config.json says."""
    config: Any = module.config
    settings = GenerationSettings.of(said, config.to_dict(), vocabulary_size=config.vocab_size)
    return TextModel(module, ByteTokenizer(), settings)


def start(model: TextModel, prompt: str, **sampling: Any) -> Stream:
    how = Sampling(**{"tokens_max": 24, "temperature": 0, **sampling})
    return model.stream(model.encode(prompt), how)


def text_of(stream: Stream) -> str:
    return "".join(piece.text for piece in stream)
