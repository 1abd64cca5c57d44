"""Compute the output of an encoder's frozen layers once, and train the layers above it.

This gives the same model as an ordinary run, so searches and baselines use it to save time.
"""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file

from benchmarks.federated.learner import Tensors, chunks, collate, length
from benchmarks.federated.pretrained import Encoder, layers_of

# The modules of a layer that treat each token by itself once attention is done, by model type.
AFTER_ATTENTION = {
    "bert": ("attention.output",),
    "distilbert": ("attention.out_lin", "ffn"),
}


def cached(learner: Encoder, encoded: Sequence[Tensors], path: Path) -> tuple[list[Tensors], float]:
    """Return the examples with their activations, and the CPU seconds that computing them took."""
    if not path.exists():
        _compute(learner, encoded, path)
    with safe_open(path, "pt") as file:
        examples = [
            {**each, "activations": file.get_tensor(str(index))}
            for index, each in enumerate(encoded)
        ]
        return examples, float(file.metadata()["cpu_s"])


def skip_frozen_layers(model: Any) -> None:
    """Make a model start from the `activations` in its input."""

    def replay(_: Any, arguments: Any, inputs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        activations = inputs.pop("activations")
        embeddings = next(model.base_model.children())
        embeddings.forward = lambda *_, **__: activations
        return arguments, inputs

    model.register_forward_pre_hook(replay, with_kwargs=True)
    for layer in layers_of(model):
        if not _is_trained(layer):
            layer.forward = _unchanged
    if type(model).__name__.endswith("SequenceClassification"):
        # The head reads only the first token, so the last layer need not finish the others.
        for name in AFTER_ATTENTION.get(model.config.model_type, ()):
            module = layers_of(model)[-1].get_submodule(name)
            module.register_forward_pre_hook(lambda _, inputs: tuple(x[:, :1] for x in inputs))


def _compute(learner: Encoder, encoded: Sequence[Tensors], path: Path) -> None:
    model, outputs, activations = learner.build().eval(), [], {}
    encoder, trained = model.base_model, [*filter(_is_trained, layers_of(model))]
    for layer in trained:
        layer.forward = _unchanged
    trained[0].register_forward_pre_hook(lambda _, inputs: outputs.append(inputs[0]))
    order = sorted(range(len(encoded)), key=lambda index: length(encoded[index]))
    began = time.process_time()
    with torch.no_grad():
        for indices in chunks(order, learner.scoring_batch):
            batch = collate([encoded[index] for index in indices])
            del batch["labels"]
            # The head may not fit the shape of the frozen layers' output.
            encoder(**batch)
            for index, states in zip(indices, outputs.pop(), strict=True):
                activations[str(index)] = states[: length(encoded[index])].clone()
    partial = path.with_suffix(".partial")
    save_file(activations, partial, {"cpu_s": str(time.process_time() - began)})
    partial.rename(path)


def _is_trained(layer: torch.nn.Module) -> bool:
    return any(each.requires_grad for each in layer.parameters())


def _unchanged(states: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
    return states
