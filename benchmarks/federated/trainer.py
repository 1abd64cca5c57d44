"""The training loop of all baselines: AdamW, linear warm-up and decay, batches of like length."""

import math
from collections.abc import Sequence
from typing import Any

import torch

from benchmarks.federated.learner import USUAL_BETAS, Learner, Tensors
from shoal.training.optim.whitening import Whitening

WARMUP_SHARE = 0.05
WEIGHT_DECAY = 0.01
GRADIENT_NORM_MAX = 1.0
# Below this loss, a damped trainer's rate for a batch with one label is proportional to the loss.
ONE_LABEL_LOSS = 0.3


class Trainer:
    """Trains a FedAvg client for `steps` steps, or else a single model for all epochs."""

    def __init__(
        self,
        learner: Learner,
        model: Any,
        encoded: Sequence[Tensors],
        *,
        rate: float,
        seed: int,
        steps: int | None = None,
        is_damped: bool = False,
    ) -> None:
        """With `is_damped`, batches with one label take smaller steps."""
        self._is_damped = is_damped
        self.steps = steps or learner.epochs * math.ceil(len(encoded) / learner.batch)
        self._learner, self._model, self._rate, self._done = learner, model, rate, 0
        self._batches = learner.training_batches(encoded, seed)
        self._parameters = [*trainable(model).values()]
        betas = learner.client_betas if steps else USUAL_BETAS
        self._optimizer = torch.optim.AdamW(
            self._parameters, betas=betas, weight_decay=WEIGHT_DECAY, fused=True
        )
        self._whitening = Whitening(trainable(model) if learner.whiten else {})

    def train(self, steps: int) -> None:
        """Make the next steps."""
        for module in self._model.modules():
            # Frozen layers run without dropout, so that caching their output changes nothing.
            if parameters := [*module.parameters()]:
                module.train(any(each.requires_grad for each in parameters))
        for _ in range(steps):
            warmup = (self._done + 1) / (WARMUP_SHARE * self.steps)
            decay = (1 - self._done / self.steps) / (1 - WARMUP_SHARE)
            rate = self._rate * min(warmup, decay / (1 - self._learner.stable_share), 1.0)
            batch = next(self._batches)
            loss = self._learner.loss(self._model, batch)
            if self._is_damped and _has_one_label(batch["labels"]):
                rate *= min(1.0, loss.item() / ONE_LABEL_LOSS)
            for group in self._optimizer.param_groups:
                group["lr"] = rate
            loss.backward()  # type: ignore[no-untyped-call]
            torch.nn.utils.clip_grad_norm_(self._parameters, GRADIENT_NORM_MAX)
            self._whitening.step(self._optimizer)
            self._optimizer.zero_grad()
            self._done += 1


def trainable(model: Any) -> Tensors:
    """The parameters that are trained, by name."""
    return {name: each for name, each in model.named_parameters() if each.requires_grad}


def weights_of(model: Any) -> Tensors:
    """A copy of the trained parameters."""
    return {name: each.detach().clone() for name, each in trainable(model).items()}


def set_weights(model: Any, weights: Tensors) -> None:
    """Overwrite the trained parameters."""
    with torch.no_grad():
        for name, each in trainable(model).items():
            each.copy_(weights[name])


def _has_one_label(labels: torch.Tensor) -> bool:
    return len(labels) > 1 and bool((labels == labels[0]).all())
