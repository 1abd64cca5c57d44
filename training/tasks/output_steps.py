"""The optimiser of an image classifier's trained output layer, by the kind of model."""

import torch

from shoal.training.optim.normalised_steps import NormalisedSteps
from shoal.training.tasks.modules import width_of


def output_steps(
    module: torch.nn.Module, layer: torch.nn.Module, factor: float, *, has_peers: bool = True
) -> NormalisedSteps:
    """Return the optimiser of `layer`, which must step before that of the other weights."""
    # Meshes that train a convolutional network's top stage did worse with the correction.
    corrects_drift = has_peers and width_of(module) is not None
    # A depthwise filter has too few weights to give up their mean.
    filters = [
        each.weight
        for each in module.modules()
        if isinstance(each, torch.nn.Conv2d) and each.groups == 1 and each.weight.requires_grad
    ]
    return NormalisedSteps(layer, factor, corrects_drift=corrects_drift, filters=filters)
