"""Linear probing: only a classifier's output layer is trained, on frozen features.

This is the default under differential privacy. Few parameters receive noise, and steps are so cheap
that each record can be sampled many times, which improves the signal-to-noise ratio.

Many heads have a hidden layer below the output layer. Its outputs are usually small, and mostly the
same for all inputs, so a clipped gradient would say little about the label. The layer is therefore
initialised to standardise its outputs, as in LSUV (Mishkin and Matas, 2016). The statistics come
from public text and cost no privacy budget.
"""

import re
from typing import Any

import torch

from shoal.training.data.builtin_text import reference_topics
from shoal.training.models.flat_model import tensors_to_keep
from shoal.training.models.inspection import input_of
from shoal.training.tasks.base import BuiltinTask, Tensors
from shoal.training.tasks.classification import TextClassifier
from shoal.training.tasks.modules import head_of

SENTENCES, SENTENCE_CHARACTERS = 64, range(20, 120)
# The standard deviation before the activation function. Larger values would saturate a tanh.
HIDDEN_DEVIATION = 0.5
# Features that vary by less than this fraction of their size give no usable scale. Those of
# XLM-RoBERTa vary by only 0.05.
DEVIATION_MIN = 0.03


def select_trained(module: Any, output_name: str) -> list[str]:
    """Freeze all but the output layer; return the names of the kept tensors."""
    module.requires_grad_(False).get_submodule(output_name).requires_grad_()
    return tensors_to_keep(module)


@torch.no_grad()
def initialise(module: Any, task: BuiltinTask, output_name: str) -> None:
    """Set the output layer to zero, and standardise the hidden layer of a text model's head."""
    output = module.get_submodule(output_name)
    for parameter in output.parameters():
        parameter.zero_()
    hidden = [
        layer
        for part in head_of(module)
        for layer in module.get_submodule(part).modules()
        if isinstance(layer, torch.nn.Linear) and layer is not output and layer.bias is not None
    ]
    if hidden and isinstance(task, TextClassifier) and (sentences := public_sentences()):
        _standardise(module, hidden[0], task.features(sentences))


def public_sentences() -> list[str]:
    """Return sentences from all over Python's language reference; none if it is not installed."""
    text = " ".join(word for _, topic in reference_topics() for word in topic.split())
    found = [each for each in re.split(r"(?<=\.) ", text) if len(each) in SENTENCE_CHARACTERS]
    return found[:: max(1, len(found) // SENTENCES)][:SENTENCES]


def _standardise(module: Any, layer: torch.nn.Linear, inputs: Tensors) -> None:
    features = input_of(layer, module, inputs).flatten(0, -2)
    mean = features.mean(0)
    deviation = float((features - mean).std())
    # A model with another alphabet may see the same unknown tokens in all sentences.
    if deviation > DEVIATION_MIN * float(features.std()):
        torch.nn.init.orthogonal_(layer.weight, gain=HIDDEN_DEVIATION / deviation)
        layer.bias.copy_(-layer.weight @ mean)
