"""The client code of both systems: an MLP in NumPy, so that every environment can run it."""

import json
import time
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

Weights = dict[str, NDArray[np.float32]]

FEATURES, CLASSES = 1024, 77
BATCH, LEARNING_RATE = 32, 0.1
# Without training, every weight still changes, because Shoal does not send unchanged ones.
NUDGE = 1e-3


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
        self._trains, self._marks = settings["trains"], directory / f"marks{index}"
        self._inputs, self._labels = directory / f"inputs{index}", directory / f"labels{index}"
        self._data: tuple[NDArray[np.float32], NDArray[np.int64]] | None = None

    def train(self, weights: Weights) -> int:
        """Change the weights in place, and return the number of examples."""
        with self._marks.open("a") as file:
            print(time.monotonic(), _loopback_bytes(), file=file)
        if not self._trains:
            for each in weights.values():
                each += NUDGE
            return 1
        if self._data is None:
            inputs = np.fromfile(self._inputs, np.float32).reshape(-1, FEATURES)
            self._data = inputs, np.fromfile(self._labels, np.int64)
        epoch(weights, *self._data)
        return len(self._data[1])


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


def _loopback_bytes() -> int:
    """All processes of a run share a network namespace, in which nothing else runs."""
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])
