"""The client code of both systems: an MLP in NumPy, so that every environment can run it."""

import json
import time
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.network import SENT_BYTES, counters

Weights = dict[str, NDArray[np.float32]]

FEATURES, CLASSES = 1024, 77
BATCH, LEARNING_RATE = 32, 0.1
# Without training, each member adds noise of its own, which cannot be compressed or left unsent.
NOISE = 1e-3


def initial_weights(parameters: int) -> Weights:
    """Return an MLP of about this size, or a vector if that is too small for one."""
    rng, hidden = np.random.default_rng(0), parameters // (FEATURES + CLASSES)
    shapes = {"hidden": (FEATURES, hidden), "output": (hidden, CLASSES)}
    return {
        name: rng.standard_normal(shape, np.float32) / shape[0] ** 0.5
        for name, shape in (shapes if hidden else {"vector": (parameters, 1)}).items()
    }


class Work:
    """One member's part in a run that has been prepared in `directory`."""

    def __init__(self, directory: Path, index: int) -> None:
        settings = json.loads((directory / "work.json").read_text())
        self.members: int = settings["members"]
        self.rounds: int = settings["rounds"]
        self.parameters: int = settings["parameters"]
        self.settings = settings
        self._directory, self._index = directory, index
        self._data: tuple[NDArray[np.float32], NDArray[np.int64]] | None = None
        self._noise: list[NDArray[np.float32]] = []

    def train(self, weights: Weights) -> int:
        """Mark the start of a round, and return the result of `change`.

        A mark has the time, and the bytes that this site and the server's site have sent. The last
        round only ends the measurement, and saves the model that the member received.
        """
        marks, tables = self._directory / f"marks{self._index}", self.settings["tables"]
        sent = [counters(Path(tables[site]))[SENT_BYTES] for site in (self._index, -1)]
        with marks.open("a") as file:
            print(time.monotonic(), *sent, file=file)
        if marks.read_text().count("\n") == self.rounds:
            partial = self._directory / f"partial{self._index}"
            flat(weights).tofile(partial)
            partial.rename(self._directory / f"final{self._index}")
        return self.change(weights)

    def change(self, weights: Weights) -> int:
        """Change the weights in place, and return the number of examples."""
        if not self.settings["trains"]:
            tensors = [weights[name] for name in sorted(weights)]
            if not self._noise:
                rng = np.random.default_rng(self._index + 1)
                self._noise = [NOISE * rng.standard_normal(it.shape, np.float32) for it in tensors]
            for each, noise in zip(tensors, self._noise, strict=True):
                each += noise
            return 1
        if self._data is None:
            inputs = np.fromfile(self._directory / f"inputs{self._index}", np.float32)
            labels = np.fromfile(self._directory / f"labels{self._index}", np.int64)
            self._data = inputs.reshape(-1, FEATURES), labels
        epoch(weights, *self._data)
        return len(self._data[1])


def flat(weights: Weights) -> NDArray[np.float32]:
    """Return all weights as one vector."""
    return np.concatenate([weights[name].ravel() for name in sorted(weights)], dtype=np.float32)


def expected_model(directory: Path) -> NDArray[np.float32]:
    """Return the model that FedAvg gives the members in the last round of a prepared run."""
    run = Work(directory, 0)
    members = [Work(directory, index) for index in range(run.members)]
    model = initial_weights(run.parameters)
    for _ in range(run.rounds - 1):
        sums, total = {name: np.zeros(each.shape) for name, each in model.items()}, 0
        for member in members:
            own = {name: each.copy() for name, each in model.items()}
            total += (examples := member.change(own))
            for name, each in own.items():
                sums[name] += examples * each
        model = {name: (each / total).astype(np.float32) for name, each in sums.items()}
    return flat(model)


def epoch(weights: Weights, inputs: NDArray[np.float32], labels: NDArray[np.int64]) -> None:
    """Train in place for one epoch of SGD on the cross-entropy."""
    for start in range(0, len(labels), BATCH):
        x, y = inputs[start : start + BATCH], labels[start : start + BATCH]
        hidden = np.maximum(x @ weights["hidden"], 0)
        logits = hidden @ weights["output"]
        error = np.exp(logits - logits.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(len(y)), y] -= 1
        error *= LEARNING_RATE / len(y)
        weights["hidden"] -= x.T @ (error @ weights["output"].T * (hidden > 0))
        weights["output"] -= hidden.T @ error
