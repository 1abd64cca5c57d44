"""Logistic regression on the UCI heart disease data, as a Shoal task. A member is a hospital."""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.nn.functional import binary_cross_entropy_with_logits

import shoal

# The column, a typical value and a typical spread of age, blood pressure, cholesterol, maximum
# heart rate and ST depression. With fixed scales, the hospitals need not share any statistics.
MEASUREMENTS = ((0, 55, 10), (3, 130, 20), (4, 200, 100), (7, 140, 25), (9, 1, 1))
# Sex, high fasting blood sugar, and angina during exercise.
FLAGS = (1, 5, 8)
# The column and value of each type of chest pain and of each ECG finding, except the first.
CATEGORIES = ((2, 2), (2, 3), (2, 4), (6, 1), (6, 2))
# Most hospitals rarely recorded the three columns between these and the diagnosis.
USED_COLUMNS = 10
HELD_OUT_EVERY = 10


class Heart(shoal.Task):
    """Predict whether a patient has heart disease."""

    version = "1"

    def build(self) -> torch.nn.Module:
        return torch.nn.Linear(len(MEASUREMENTS) + len(FLAGS) + len(CATEGORIES), 1)

    def read(self, source: str) -> tuple[Any, Any]:
        patients = [*map(encode, records(Path(source)))]
        held_out = patients[::HELD_OUT_EVERY]
        del patients[::HELD_OUT_EVERY]
        return patients, held_out

    def loss(self, module: torch.nn.Module, batch: Any) -> torch.Tensor:
        return binary_cross_entropy_with_logits(module(batch["features"])[:, 0], batch["label"])

    def evaluate(self, module: torch.nn.Module, batches: Iterable[Any]) -> dict[str, float]:
        pairs = [(module(batch["features"])[:, 0], batch["label"]) for batch in batches]
        logits, labels = (torch.cat(column) for column in zip(*pairs, strict=True))
        return {
            "loss": float(binary_cross_entropy_with_logits(logits, labels)),
            "accuracy": float(((logits > 0) == labels).float().mean()),
        }


def records(path: Path) -> Iterator[list[str]]:
    """Yield the lines of a UCI file in which none of the used values is missing."""
    for line in path.read_text().split():
        record = line.split(",")
        if "?" not in record[:USED_COLUMNS]:
            yield record


def encode(record: Sequence[str]) -> dict[str, torch.Tensor]:
    """Return a patient's features and label."""
    values = [*map(float, record[:USED_COLUMNS])]
    features = [
        *((values[column] - typical) / spread for column, typical, spread in MEASUREMENTS),
        *(values[column] - 0.5 for column in FLAGS),
        *(float(values[column] == value) for column, value in CATEGORIES),
    ]
    return {"features": torch.tensor(features), "label": torch.tensor(float(float(record[-1]) > 0))}
