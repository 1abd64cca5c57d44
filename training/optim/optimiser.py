"""The optimiser: AdamW, with Muon for the hidden matrices.

Muon (muon.py) is meant for weights that map hidden values to hidden values; AdamW trains
embeddings, output heads, norms and biases. Muon's steps are scaled to the length of AdamW's, so
that `muon_scale` is the only setting.
"""

from collections.abc import Sequence
from statistics import geometric_mean
from typing import Any

import torch

from shoal.training.models.flat_model import FlatModel
from shoal.training.models.inspection import output_layer
from shoal.training.optim.muon import Muon
from shoal.training.optim.normalised_steps import NormalisedSteps
from shoal.training.optim.whitening import Whitening

BETAS = (0.9, 0.95)
# Members' deltas arrive late, which acts as further momentum. With the usual ten steps on top of
# that, a fine-tuning run of a few hundred steps oscillates.
FINE_TUNING_MOMENTUM_STEPS = 2
# A tensor's own learning rate differs from the common one by at most this factor.
RELATIVE_RATE_LIMIT = 16.0


class Optimiser:
    """AdamW for the whole flat vector, or for the parameters that Muon does not train."""

    def __init__(self, model: FlatModel, *, weight_decay: float, muon_scale: float) -> None:
        """muon_scale: Muon's learning rate as a multiple of AdamW's; 0: AdamW trains all."""
        self._muon_scale, self._trained = muon_scale, model.trained
        self._needs_groups = False
        self._whitening = Whitening(model.tensors)
        # Trains the output layer instead of AdamW, if it is set.
        self.output: NormalisedSteps | None = None
        self.muon: Muon | None = None
        self.adamw: torch.optim.Optimizer | None = None
        matrices = hidden_matrices(model.module) if muon_scale else []
        # As a single parameter, so that AdamW's step is one fused pass.
        rest: list[torch.Tensor] = [torch.nn.Parameter(model.trained_flat)]
        rest[0].grad = model.gradient
        if matrices:
            # Muon multiplies the decay by its own rate; compensate, to match AdamW's.
            self.muon = Muon(matrices, weight_decay=weight_decay / muon_scale)
            taken = {id(matrix) for matrix in matrices}
            rest = [each for each in model.trained if id(each) not in taken]
        # Nothing may be left for AdamW: all adapters are hidden matrices.
        if rest:
            self.adamw = torch.optim.AdamW(rest, betas=BETAS, weight_decay=weight_decay, fused=True)

    def shorten_momentum(self, steps: float) -> None:
        """Limit AdamW's momentum to an average over at most `steps` steps."""
        if self.adamw is not None:
            self.adamw.param_groups[0]["betas"] = (min(BETAS[0], 1 - 1 / steps), BETAS[1])

    def use_fine_tuning_momentum(self) -> None:
        """Shorten the momentum of AdamW and Muon; see FINE_TUNING_MOMENTUM_STEPS."""
        self.shorten_momentum(FINE_TUNING_MOMENTUM_STEPS)
        if self.muon is not None:
            self.muon.momentum = 1 - 1 / FINE_TUNING_MOMENTUM_STEPS

    def use_relative_rates(self) -> None:
        """Scale each tensor's learning rate by the size of its weights, unless Muon is used.

        The sizes are measured in the first step, when the model has the mesh's weights.
        """
        self._needs_groups = self.muon is None

    def step(self, learning_rate: float, *, whiten: bool = False) -> None:
        """Update the parameters by their gradients. For `whiten`, see whitening.py."""
        if self.output is not None:
            self.output.step(learning_rate)
        if self.adamw is not None:
            if self._needs_groups:
                self._group_by_size(self.adamw)
            set_learning_rate(self.adamw, learning_rate)
            if whiten:
                self._whitening.step(self.adamw)
            else:
                self.adamw.step()
        if self.muon is not None:
            self.muon.step(learning_rate * self._muon_scale)

    def _group_by_size(self, adamw: torch.optim.Optimizer) -> None:
        common, self._needs_groups = adamw.param_groups.pop(), False
        for group in relative_groups(self._trained):
            adamw.add_param_group(common | group)


def relative_groups(tensors: Sequence[torch.Tensor]) -> list[dict[str, Any]]:
    """Return a parameter group for each tensor, for `set_learning_rate`.

    Its factor is the tensor's root mean square, relative to the geometric mean of the matrices'.
    """
    sizes = [float(each.detach().square().mean().sqrt()) for each in tensors]
    matrices = [size for size, each in zip(sizes, tensors, strict=True) if size and each.ndim > 1]
    typical, limit = geometric_mean(matrices or [1.0]), RELATIVE_RATE_LIMIT
    return [
        {"params": [each], "rate_factor": min(max(size / typical, 1 / limit), limit)}
        for each, size in zip(tensors, sizes, strict=True)
    ]


def set_learning_rate(optimiser: torch.optim.Optimizer, rate: float) -> None:
    """Set the learning rate of each parameter group, times the group's factor if it has one."""
    for group in optimiser.param_groups:
        group["lr"] = rate * group.get("rate_factor", 1.0)


def hidden_matrices(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """The trained matrices of a transformers model between its embeddings and output head."""
    ends = {id(each.weight) for each in module.modules() if isinstance(each, torch.nn.Embedding)}
    head = output_layer(module)
    if head is not None:
        ends.add(id(head.weight))
    found = [each for each in module.parameters() if each.requires_grad and each.ndim == 2]
    return [each for each in found if id(each) not in ends]
