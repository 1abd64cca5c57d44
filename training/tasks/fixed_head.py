"""A fixed output layer for classifiers, which makes training robust to label skew.

With a trainable output layer, each member raises the logits of its own labels and lowers all
others, and averaging these updates does not produce a common classifier. With a fixed one, every
label has the same target direction for all members, and they only train the features.

Source: FedBABU (Oh et al., 2022, arXiv:2106.06042), which also initialises the layer orthogonally.
"""

from typing import Any

import torch

# The length of each label's weight vector. The layer cannot grow during training, so it starts
# long enough for confident predictions.
ROW_NORM = 2.0


def output_layer_name(module: Any, head: list[str]) -> str | None:
    """Return the name of the linear layer in `head` that computes the logits, if there is one."""
    names = [
        name
        for part in head
        for name, layer in module.get_submodule(part).named_modules(prefix=part)
        if isinstance(layer, torch.nn.Linear) and layer.out_features == module.config.num_labels
        # A pooler's width may equal the number of labels.
        if not name.startswith(f"{module.base_model_prefix}.")
    ]
    return names[-1] if names else None


@torch.no_grad()
def initialise(layer: torch.nn.Linear) -> None:
    """Give all labels directions of equal length, orthogonal if there are enough features."""
    directions = torch.nn.init.orthogonal_(torch.empty(layer.weight.shape))
    layer.weight.copy_(ROW_NORM * torch.nn.functional.normalize(directions))
    if layer.bias is not None:
        layer.bias.zero_()
