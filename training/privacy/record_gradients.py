"""Per-record gradients, clipped to a common norm.

torch.func computes the gradients of several records at once. Adding or removing a record changes
their sum by at most the clipping norm, which is the sensitivity that the noise must cover.

Source: Abadi et al., Deep Learning with Differential Privacy (2016).
"""

import time
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.func import functional_call, grad_and_value, vmap

from shoal.training.device import to_device, total_memory
from shoal.training.errors import TrainingError, is_out_of_memory, one_line
from shoal.training.models.flat_model import FlatModel
from shoal.training.privacy.secure_random import SecureRandom

Tensors = dict[str, torch.Tensor]
Numbers = npt.NDArray[np.int64]
# The limit on the gradients of the records that are computed together, on a CPU and as a share
# of a GPU's memory.
GRADIENT_BYTES, GPU_SHARE = 96 << 20, 1 / 16
# The length of a synthetic record for timing.
SYNTHETIC_TOKENS = 64
# The key of the frozen layers' cached activations among a record's tensors.
STATES = "cached activations"


class RecordGradients(ABC):
    """Accumulates the clipped gradients of a member's records in `model.gradient`."""

    # The number of records, and the tokens that each counts for in the length of a run.
    count: int
    record_tokens = 1

    def __init__(self, model: FlatModel, clip: float, at_once: int, usual: int) -> None:
        """`at_once` is the number of records per pass; 0 means `usual`, if memory allows."""
        on_cpu = model.device.type == "cpu"
        limit = GRADIENT_BYTES if on_cpu else int(GPU_SHARE * total_memory(model.device))
        fitting = limit // (4 * len(model.gradient))
        self.at_once = at_once or max(1, min(usual, fitting))
        self._model, self._clip = model, clip
        self._random = SecureRandom()
        trained = {id(each) for each in model.trained}
        self._parameters = {
            name: each for name, each in model.module.named_parameters() if id(each) in trained
        }
        # The teacher's weights, as `_loss` receives the model's.
        self._initial: Tensors = {}
        if model.teacher is not None:
            initial = dict(zip(map(id, model.trained), model.teacher.weights, strict=True))
            self._initial = {name: initial[id(each)] for name, each in self._parameters.items()}
        self._gradients = vmap(
            grad_and_value(self._loss), in_dims=(None, 0), randomness="different"
        )

    @abstractmethod
    def groups(self, records: Numbers) -> Iterator[Tensors]:
        """Yield the inputs of `add` for these records. Each record is one row of one group."""

    @abstractmethod
    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        """Return the loss of one row, with `values` as the trainable weights."""

    def add(self, group: Tensors) -> torch.Tensor:
        """Accumulate the gradients of a group of records and return the sum of their losses.

        Raises TrainingError if the model does not support per-record gradients.
        """
        # Under vmap, PyTorch computes attention record by record, which is fast enough.
        warnings.filterwarnings("ignore", message="There is a performance drop")
        values = {name: each.detach() for name, each in self._parameters.items()}
        try:
            gradients, losses = self._gradients(values, to_device(group, self._model.device))
        except RuntimeError as error:
            if is_out_of_memory(error):
                raise
            raise TrainingError(
                f"{type(self._model.module).__name__} cannot be trained with differential "
                f"privacy, because its per-record gradients cannot be computed: {one_line(error)}"
            ) from None
        squares = [each.flatten(1).square().sum(1) for each in gradients.values()]
        norms = torch.stack(squares).sum(0).sqrt()
        # A record with a non-finite gradient is ignored. Multiplying by 0 alone would leave NaN.
        is_finite = norms.isfinite()
        factors = torch.where(is_finite, (self._clip / norms).clamp(max=1.0), 0.0)
        # On a GPU, waiting for the answer would cost more than it saves.
        all_finite = is_finite.is_cpu and bool(is_finite.all())
        for name, each in gradients.items():
            if not all_finite:
                each = each.nan_to_num(0.0, 0.0, 0.0)
            total = self._parameters[name].grad
            assert total is not None, "gradients are permanent views (flat_model.py)"
            total.add_(torch.tensordot(factors, each, dims=1))
        total_loss: torch.Tensor = losses.nan_to_num(0.0, 0.0, 0.0).sum()
        return total_loss

    def seconds_per_record(self) -> float:
        """Return the CPU time of one record's gradient, as the shorter of two passes over all."""
        groups, seconds = [*self.groups(np.arange(self.count))], []
        for _ in range(2):
            start = time.process_time()
            for group in groups:
                self.add(group)
            seconds.append(time.process_time() - start)
        self._model.gradient.zero_()
        return min(seconds) / self.count

    def _output(self, values: Tensors, **inputs: Any) -> Any:
        with self._model.autocast():
            return functional_call(self._model.module, values, kwargs=inputs)
