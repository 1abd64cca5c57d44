"""What the benchmark needs to know about a task: its model, loss, metric and file format."""

import random
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from benchmarks.federated.datasets import Example

Tensors = dict[str, torch.Tensor]
# The label of padding and of other positions that have no loss.
IGNORED = -100
# Examples are sorted by length within so many batches, as `group_by_length` of transformers does.
GROUPED_BATCHES = 20

USUAL_BETAS = (0.9, 0.999)
BOOTSTRAP_SAMPLES = 1000


@dataclass(frozen=True)
class Learner(ABC):
    """A task with its model (a name on the hub or a directory) and the baselines' run length.

    Every metric is computed from two sums over examples, so that examples can be resampled.
    """

    model: str
    epochs: int
    batch: int
    labels: Sequence[str] = ()
    # The steps of a FedAvg round.
    local_steps: int = 5
    # The batch size of a FedAvg client, if it differs from pooled training's.
    client_batch: int = 0

    metric: ClassVar[str] = "accuracy"
    scoring_batch: ClassVar[int] = 32
    # The share of the run after the warm-up for which the learning rate stays at its peak.
    stable_share: ClassVar[float] = 0.0
    # Whether adapters get Shoal's preconditioner.
    whiten: ClassVar[bool] = False
    # AdamW's betas in a FedAvg client.
    client_betas: ClassVar[tuple[float, float]] = USUAL_BETAS

    @abstractmethod
    def build(self) -> Any:
        """Return the initial model, in which only the fine-tuned parameters require gradients."""

    @abstractmethod
    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        """Return the tensors of each example, without padding."""

    @abstractmethod
    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        """Return the mean loss of a batch."""

    @abstractmethod
    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        """Return a row for each example: the metric's numerator and denominator, and the loss."""

    @abstractmethod
    def write(self, examples: Sequence[Example], path: Path) -> None:
        """Write a member's data as Shoal reads it."""

    @abstractmethod
    def init_options(self) -> list[str]:
        """Return the options of `shoal init` that select this task and model."""

    @abstractmethod
    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        """Like `score`, for a checkpoint of Shoal."""

    def training_batches(self, encoded: Sequence[Tensors], seed: int) -> Iterator[Tensors]:
        """Yield batches without end."""
        return batches(encoded, self.batch, random.Random(seed))

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        """Return the labels that the model has to tell apart."""
        return []

    def score(self, model: Any, encoded: Sequence[Tensors]) -> np.ndarray:
        """Return the rows of `judge` for all examples, in their order."""
        order = sorted(range(len(encoded)), key=lambda index: length(encoded[index]))
        rows = np.zeros((len(encoded), 3))
        model.eval()
        with torch.no_grad():
            for indices in chunks(order, self.scoring_batch):
                rows[indices] = self.judge(model, collate([encoded[i] for i in indices])).numpy()
        return rows

    def value(self, rows: np.ndarray) -> float:
        """Return the metric of scored examples."""
        numerator, denominator = rows.mean(axis=0)[:2]
        ratio = float(numerator / denominator) if denominator else 0.0
        return float(np.sqrt(ratio)) if self.metric == "RMSE" else ratio

    def standard_error(self, rows: np.ndarray) -> float:
        """Return the error of `value` that is due to the choice of the examples.

        It is binomial for an accuracy, and otherwise comes from a bootstrap with a fixed seed.
        """
        if self.metric == "accuracy":
            accuracy = self.value(rows)
            return float(np.sqrt(accuracy * (1 - accuracy) / len(rows)))
        return float(np.std([self.value(rows[each]) for each in _resampled(len(rows))], ddof=1))

    def paired_error(self, one: np.ndarray, other: np.ndarray) -> float:
        """Return the standard error of the difference of two values on the same examples."""
        differences = [self.value(one[it]) - self.value(other[it]) for it in _resampled(len(one))]
        return float(np.std(differences, ddof=1))

    def details(self, rows: np.ndarray) -> dict[str, Any]:
        """Return further fields of the result on scored examples."""
        return {}

    def badness(self, value: float) -> float:
        """Order values of the metric so that the best is the smallest; NaN is the worst."""
        is_error = self.metric in ("loss", "RMSE")
        return np.inf if np.isnan(value) else value if is_error else -value


def _resampled(count: int) -> np.ndarray:
    return np.random.default_rng(0).integers(count, size=(BOOTSTRAP_SAMPLES, count))


def batches(encoded: Sequence[Tensors], size: int, generator: random.Random) -> Iterator[Tensors]:
    """Yield batches without end. Each epoch has every example once."""
    while True:
        order = generator.sample(range(len(encoded)), len(encoded))
        epoch = [
            indices
            for group in chunks(order, GROUPED_BATCHES * size)
            for indices in chunks(sorted(group, key=lambda index: length(encoded[index])), size)
        ]
        generator.shuffle(epoch)
        yield from (collate([encoded[index] for index in indices]) for indices in epoch)


def length(example: Tensors) -> int:
    """The number of tokens of an example; 0 if it is not text."""
    return len(example.get("input_ids", ()))


def chunks(indices: list[int], size: int) -> Iterator[list[int]]:
    """Consecutive parts of at most `size` indices."""
    return (indices[start : start + size] for start in range(0, len(indices), size))


def collate(examples: Sequence[Tensors]) -> Tensors:
    """Stack examples into a batch, padded on the right."""
    batch = {}
    for name, first in examples[0].items():
        column = [example[name] for example in examples]
        if first.dim() and (name == "labels" or "input_ids" in examples[0]):
            batch[name] = pad_sequence(column, True, IGNORED if name == "labels" else 0)
        else:
            batch[name] = torch.stack(column)
    return batch
