"""Correct client drift: the part of a member's gradients that the other members keep undoing.

As in SCAFFOLD (Karimireddy et al., 2020, arXiv:1910.06378), the member's mean gradient is replaced
by the mesh's. SCAFFOLD sends that mean in a second message. Here its direction is read from the
movement of the weights, which includes the other members' deltas. Its length is that of the own
mean's projection, so the correction is independent of how deltas are weighted, and no other member
can make it longer than the own mean.
"""

from collections.abc import Sequence

import torch

# The means cover about this many steps. They must span several rounds, since deltas arrive late.
MEMORY_STEPS = 50
EPSILON = 1e-20


class DriftCorrection:
    """Corrects the gradients of some parameters before each of their steps."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        # Set in the first step, when the model has the mesh's weights.
        self._weights: torch.Tensor | None = None
        self._gradient = torch.zeros_like(_flat(parameters))
        self._movement = torch.zeros_like(self._gradient)

    def correct(self, gradients: Sequence[torch.Tensor]) -> None:
        """Change the parameters' gradients in place."""
        weights, movement = _flat(self._parameters), self._movement
        if self._weights is not None:
            movement.lerp_(self._weights - weights, 1 / MEMORY_STEPS)
        self._weights = weights
        common = movement * (self._gradient @ movement / (movement @ movement + EPSILON))
        drift = self._gradient - common
        self._gradient.lerp_(_flat(gradients), 1 / MEMORY_STEPS)
        sizes = [each.numel() for each in gradients]
        for gradient, part in zip(gradients, torch.split(drift, sizes), strict=True):
            gradient.sub_(part.view_as(gradient))


def _flat(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in tensors])
