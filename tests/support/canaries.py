"""Canary records for a privacy audit, and a measure of how much a model has memorised each.

A canary is a word, repeated twice, that occurs in no other record. The model has parameters for
each word that nothing else changes, so membership inference is about as easy as it can be. A
privacy guarantee must hold in this worst case too.
"""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from shoal.training.lm.build import build_model
from shoal.training.lm.corpus import load
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import TOKENIZER_FILE, load_tokenizer

# The number of a canary's tokens in one training sequence.
SEQUENCE = 2
WIDTH, BASE_WIDTH = 16, 256
WORD_TIMES, OUTPUT_TIMES = 100, 30
# A learning rate at which adapters leak a lot. Larger ones blur the traces of earlier steps.
GENTLE = 1e-4

Words = npt.NDArray[np.int64]


class Canaries(NamedTuple):
    """Canary words, and the coin flips that decided which of them are in a node's data."""

    words: Words
    included: npt.NDArray[np.bool_]


def write_model(place: Path, words: int) -> None:
    """Write the configuration of a tiny model, and its tokenizer: a token for each word, which is
    its number, and one that ends a record."""
    place.mkdir(parents=True, exist_ok=True)
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": words + 1,
        "hidden_size": WIDTH,
        "intermediate_size": 2 * WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "max_position_embeddings": 64,
        "tie_word_embeddings": False,
        "bos_token_id": words,
        "eos_token_id": words,
        "document_tokens": {"begin": [], "end": [words]},
    }
    vocabulary = {**{str(word): word for word in range(words)}, "<end>": words}
    tokenizer: dict[str, Any] = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "post_processor": None,
        "decoder": None,
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "<end>"},
    }
    (place / "config.json").write_text(json.dumps(config))
    (place / TOKENIZER_FILE).write_text(json.dumps(tokenizer))


def write_base(place: Path, words: int) -> None:
    """Write a model with weights, as a base for adapters.

    It is wide enough for adapters to tell the words apart, and has one layer below theirs. Adapters
    have no parameters for individual words, but the embeddings are so long that training hardly
    changes a layer's input. So at the learning rate GENTLE a canary pushes the adapters in the same
    direction at each step, nearly orthogonally to the other canaries.
    """
    write_model(place, words)
    config = json.loads((place / "config.json").read_text())
    config |= {"hidden_size": BASE_WIDTH, "intermediate_size": BASE_WIDTH, "num_hidden_layers": 2}
    module: Any = build_model({**config, "initializer_range": BASE_WIDTH**-0.5}, 0)
    with torch.no_grad():
        module.get_input_embeddings().weight.mul_(WORD_TIMES)
        # Keeps the gradient norms above the usual clipping threshold.
        module.get_output_embeddings().weight.mul_(OUTPUT_TIMES)
    module.save_pretrained(place)


def plant(path: Path, model: Path, words: Words, coins: np.random.Generator) -> Canaries:
    """Write a node's records: each word is among them or not, by the toss of a coin.

    model: the directory that `write_model` wrote. Words that a node would hold out for evaluation
    reveal nothing about training; they are always included and are not canaries.
    """
    _write(path, words)
    config = json.loads((model / "config.json").read_text())
    corpus = load(str(path), load_tokenizer(model, config), by_record=True)
    learned = words[np.isin(words, corpus.train)]
    found = Canaries(learned, coins.random(len(learned)) < 0.5)
    _write(path, np.setdiff1d(words, learned[~found.included]))
    return found


def _write(path: Path, words: Iterable[int]) -> None:
    path.write_text("".join(json.dumps({"text": f"{word} {word}"}) + "\n" for word in words))


def learned(
    model: LanguageModel, words: Words, before: torch.Tensor, after: torch.Tensor
) -> npt.NDArray[np.float32]:
    """Return how much each canary's loss has fallen with the weights `after`, in nats."""
    return _losses(model, words, before) - _losses(model, words, after)


def _losses(model: LanguageModel, words: Words, weights: torch.Tensor) -> npt.NDArray[np.float32]:
    tokens = torch.from_numpy(words)
    with torch.no_grad(), model.holding(weights.clone()):
        logits = model.module(input_ids=tokens[:, None]).logits[:, 0]
        found: npt.NDArray[np.float32] = functional.cross_entropy(
            logits, tokens, reduction="none"
        ).numpy()
    return found
