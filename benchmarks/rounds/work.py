"""The client code of both systems: an MLP in NumPy, so that every environment can run it."""

import json
import math
import time
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.network import SENT_BYTES, counters

Weights = dict[str, NDArray[np.float32]]
Shapes = dict[str, tuple[int, ...]]

FEATURES, CLASSES = 1024, 77
BATCH, LEARNING_RATE = 32, 0.1
# Without training, each member adds noise of its own, which cannot be compressed or left unsent.
NOISE = 1e-3
# Of DiLoCo's outer step, as in its paper and in Shoal's defaults.
OUTER_RATE, MOMENTUM = 0.7, 0.9


def mlp_shapes(parameters: int) -> Shapes:
    """Return an MLP of about this size, or a vector if that is too small for one."""
    if hidden := parameters // (FEATURES + CLASSES):
        return {"hidden": (FEATURES, hidden), "output": (hidden, CLASSES)}
    return {"vector": (parameters, 1)}


def gpt2_shapes(parameters: int) -> Shapes:
    """Return the tensors of GPT-2, scaled in width to about this size. 124M is the original."""

    def shapes(width: int) -> Shapes:
        found: Shapes = {"wte": (50257, width), "wpe": (1024, width)}
        layers = {"ln_1": (1,), "attn": (1, 3), "proj": (1, 1), "ln_2": (1,)}
        layers |= {"fc": (1, 4), "out": (4, 1)}
        named = {f"h.{n}.{name}": it for n in range(12) for name, it in layers.items()}
        for name, factors in (named | {"ln_f": (1,)}).items():
            found[f"{name}.weight"] = tuple(width * each for each in factors)
            found[f"{name}.bias"] = (width * factors[-1],)
        return found

    def excess(shapes: Shapes) -> int:
        return abs(sum(map(math.prod, shapes.values())) - parameters)

    return min(map(shapes, range(8, 4097, 8)), key=excess)


MODELS = {"mlp": mlp_shapes, "gpt2": gpt2_shapes}


def initial_weights(parameters: int, model: str = "mlp") -> Weights:
    """Return random weights for a model of about this size, in the order of their names."""
    rng, shapes = np.random.default_rng(0), sorted(MODELS[model](parameters).items())
    return {name: rng.standard_normal(it, np.float32) / it[0] ** 0.5 for name, it in shapes}


def outer_step(model: Weights, mean: Weights, velocity: Weights, strategy: str) -> Weights:
    """Return the model after a round with this mean of the members' models."""
    if strategy == "fedavg":
        return mean
    for name, each in model.items():
        update = mean[name] - each
        velocity[name] = MOMENTUM * velocity.get(name, 0) + update
        each += OUTER_RATE * (update + MOMENTUM * velocity[name])
    return model


class Work:
    """One member's part in a run that has been prepared in `directory`."""

    def __init__(self, directory: Path, index: int) -> None:
        settings = json.loads((directory / "work.json").read_text())
        self.members: int = settings["members"]
        self.rounds: int = settings["rounds"]
        self.parameters: int = settings["parameters"]
        self.model: str = settings["model"]
        self.strategy: str = settings["strategy"]
        self.settings = settings
        self._directory, self._index = directory, index
        self._data: tuple[NDArray[np.float32], NDArray[np.int64]] | None = None
        self._noise: list[NDArray[np.float32]] = []

    def initial_weights(self) -> Weights:
        """Return the weights that the run starts from."""
        return initial_weights(self.parameters, self.model)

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
    """Return the model that the members must get in the last round of a prepared run."""
    run = Work(directory, 0)
    members = [Work(directory, index) for index in range(run.members)]
    model, velocity = run.initial_weights(), Weights()
    for _ in range(run.rounds - 1):
        sums, total = {name: np.zeros(each.shape) for name, each in model.items()}, 0
        for member in members:
            own = {name: each.copy() for name, each in model.items()}
            total += (examples := member.change(own))
            for name, each in own.items():
                sums[name] += examples * each
        mean = {name: (each / total).astype(np.float32) for name, each in sums.items()}
        model = outer_step(model, mean, velocity, run.strategy)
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
