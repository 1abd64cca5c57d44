"""Train the rows of an output layer that a continuation has added for new labels.

With a fixed row, the features would have to move far to learn a new label, and take the absent
labels with them (optional/retention.py). The other rows stay as they are, since the data would only
ever lower those of absent labels.

The steps are plain gradient descent, so that those of the members add up to a step on the pooled
data. With AdamW or a clipped gradient, the members that lack a label would outvote those with it.

No member has examples that tell a new label from an absent one. Each step therefore also rehearses
a *prototype* of each earlier label, on which the new rows learn to stay low (Zhu et al., 2021).
"""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import torch
from torch.nn import functional

# The weight of the prototypes' mean loss, beside that of a batch.
REHEARSAL = 3.0


class Prototypes(NamedTuple):
    """Inputs of the layer that stand for earlier labels, and their logits for those labels."""

    features: torch.Tensor
    logits: torch.Tensor


class NewRows:
    """Trains the last `count` rows of a layer, at `factor` times the learning rate."""

    def __init__(
        self,
        layer: torch.nn.Linear,
        count: int,
        factor: float,
        prototypes: Callable[[], Prototypes | None],
    ) -> None:
        """`prototypes` is called at the first step, when the model has its weights."""
        self._parameters = [each for each in (layer.weight, layer.bias) if each is not None]
        self._count, self._factor, self._prototypes = count, factor, cache(prototypes)
        self._gradients = [torch.zeros_like(each[-count:]) for each in self._parameters]

    @torch.no_grad()
    def take_gradient(self) -> None:
        """Remove the layer's gradient from the model, before that is clipped."""
        for parameter, gradient in zip(self._parameters, self._gradients, strict=True):
            assert parameter.grad is not None, "gradients are permanent views (flat_model.py)"
            gradient.copy_(parameter.grad[-self._count :])
            parameter.grad.zero_()

    @torch.no_grad()
    def step(self, learning_rate: float) -> None:
        """Update the rows by the gradient that was taken."""
        if prototypes := self._prototypes():
            self._rehearse(prototypes)
        for parameter, gradient in zip(self._parameters, self._gradients, strict=True):
            parameter[-self._count :].sub_(gradient, alpha=learning_rate * self._factor)

    def _rehearse(self, prototypes: Prototypes) -> None:
        """Add the gradient of the prototypes' cross-entropy."""
        features, earlier = prototypes
        new = functional.linear(features, *(each[-self._count :] for each in self._parameters))
        errors = torch.cat([earlier, new], dim=1).softmax(1)[:, -self._count :]
        errors *= REHEARSAL / earlier.shape[1]
        for gradient, added in zip(
            self._gradients, (errors.T @ features, errors.sum(0)), strict=True
        ):
            gradient += added
