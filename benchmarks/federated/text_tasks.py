"""The classification of sentence pairs, and regression."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import Tensors
from benchmarks.federated.pretrained import (
    TextClassifier,
    write_lines,
)


class PairClassifier(TextClassifier):
    """One label for two texts, which the model reads together."""

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        encoded = []
        for texts, label, _ in examples:
            tokens = self.processor(*texts, truncation=True)
            encoded.append({name: torch.tensor(each) for name, each in tokens.items()})
            encoded[-1]["labels"] = torch.tensor(self.label_of(label))
        return encoded

    def write(self, examples: Sequence[Example], path: Path) -> None:
        rows = ({"sentence1": a, "sentence2": b, "label": label} for (a, b), label, _ in examples)
        write_lines(path, rows)


class Regression(TextClassifier):
    """A number for a text."""

    metric = "RMSE"

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return ["score"]

    def label_of(self, target: Any) -> Any:
        return float(target)

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        squares = (model(**batch).logits[:, 0] - batch["labels"]).square()
        return torch.stack([squares, torch.ones(len(squares)), squares], dim=1)
