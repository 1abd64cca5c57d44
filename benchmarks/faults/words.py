"""A linear classifier on hashed words, in NumPy: the user program, and the simulation's model."""

import re
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.federated.datasets import HELD_OUT_SHARE, Example

Matrix = NDArray[Any]
FEATURES, BATCH, LEARNING_RATE = 2048, 32, 8.0


class Table(NamedTuple):
    """Rows of unit length, and the numbers of their labels."""

    features: Matrix
    targets: Matrix

    @classmethod
    def of(cls, examples: Sequence[Example], labels: Sequence[str]) -> Table:
        """Encode texts. Other inputs are their own features."""
        targets = np.array([labels.index(each.target) for each in examples])
        if not isinstance(examples[0].input, str):
            return cls(np.array([each.input for each in examples], np.float32), targets)
        features = np.zeros((len(examples), FEATURES), np.float32)
        for row, each in zip(features, examples, strict=True):
            words = re.findall(r"\w+", each.input.lower())
            row[[zlib.crc32(word.encode()) % FEATURES for word in words]] = len({*words}) ** -0.5
        return cls(features, targets)

    def split(self) -> tuple[Table, Table]:
        """Return the training rows and the validation rows."""
        count = round(HELD_OUT_SHARE * len(self.targets))
        return Table(*(each[count:] for each in self)), Table(*(each[:count] for each in self))

    def loss(self, weights: Matrix) -> float:
        """Return the cross-entropy."""
        rows = np.arange(len(self.targets))
        return float(-log_softmax(self.features @ weights)[rows, self.targets].mean())

    def accuracy(self, weights: Matrix) -> float:
        """Return the share of right predictions."""
        return float(((self.features @ weights).argmax(1) == self.targets).mean())

    def trained(self, weights: Matrix, steps: int, random: np.random.Generator) -> Matrix:
        """Return the weights after some steps of SGD."""
        for _ in range(steps):
            batch = random.integers(len(self.targets), size=BATCH)
            errors = np.exp(log_softmax(self.features[batch] @ weights))
            errors[np.arange(BATCH), self.targets[batch]] -= 1
            weights = weights - LEARNING_RATE / BATCH * (self.features[batch].T @ errors)
        return weights


def log_softmax(logits: Matrix) -> Matrix:
    """Return the logarithms of each row's probabilities."""
    shifted = logits - logits.max(1, keepdims=True)
    result: Matrix = shifted - np.log(np.exp(shifted).sum(1, keepdims=True))
    return result
