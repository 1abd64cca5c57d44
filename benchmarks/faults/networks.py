"""The models that the programs of bad_member.py train, in NumPy."""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from benchmarks.faults.words import BATCH, Matrix, Table, log_softmax

Tensors = Mapping[str, Matrix]
STEPS, DECAYS = 25, (0.9, 0.999)


@dataclass(frozen=True)
class Linear:
    """The linear classifier of words.py."""

    def initial(self, features: int, classes: int, seed: int) -> Tensors:
        """Return zeros."""
        del seed
        return {"w": np.zeros((features, classes), np.float32)}

    def logits(self, weights: Tensors, features: Matrix) -> Matrix:
        """Return a row for each example."""
        return np.asarray(features @ weights["w"])

    def trained(self, weights: Tensors, table: Table, random: np.random.Generator) -> Tensors:
        """Return the weights after a round."""
        return {"w": table.trained(weights["w"], STEPS, random)}


@dataclass(frozen=True)
class Network:
    """Dense layers with ReLU. Adam starts afresh in each round."""

    hidden: tuple[int, ...]
    learning_rate: float = 2e-3

    def initial(self, features: int, classes: int, seed: int) -> Tensors:
        """Return weights as PyTorch initialises them."""
        random, weights = np.random.default_rng(seed), {}
        for layer, (inputs, outputs) in enumerate(pairwise((features, *self.hidden, classes))):
            for name, shape in ((f"w{layer}", (inputs, outputs)), (f"b{layer}", (outputs,))):
                weights[name] = (random.uniform(-1, 1, shape) / inputs**0.5).astype(np.float32)
        return weights

    def _forward(self, weights: Tensors, features: Matrix) -> list[Matrix]:
        """Return the inputs of each layer, and the logits."""
        values = [features]
        for layer in range(len(self.hidden) + 1):
            output = values[-1] @ weights[f"w{layer}"] + weights[f"b{layer}"]
            values.append(np.maximum(output, 0) if layer < len(self.hidden) else output)
        return values

    def logits(self, weights: Tensors, features: Matrix) -> Matrix:
        """Return a row for each example."""
        return self._forward(weights, features)[-1]

    def _gradient(self, weights: Tensors, features: Matrix, targets: Matrix) -> Tensors:
        *inputs, logits = self._forward(weights, features)
        errors = np.exp(log_softmax(logits)) / len(targets)
        gradient: dict[str, Matrix] = {}
        errors[np.arange(len(targets)), targets] -= 1 / len(targets)
        for layer, values in reversed([*enumerate(inputs)]):
            gradient |= {f"w{layer}": values.T @ errors, f"b{layer}": errors.sum(axis=0)}
            if layer:
                errors = errors @ weights[f"w{layer}"].T * (values > 0)
        return gradient

    def trained(self, weights: Tensors, table: Table, random: np.random.Generator) -> Tensors:
        """Return the weights after a round."""
        weights = {name: each.copy() for name, each in weights.items()}
        means, squares = ({n: np.zeros_like(it) for n, it in weights.items()} for _ in DECAYS)
        for step in range(1, STEPS + 1):
            batch = random.integers(len(table.targets), size=BATCH)
            rate = self.learning_rate * (1 - DECAYS[1] ** step) ** 0.5 / (1 - DECAYS[0] ** step)
            for name, each in self._gradient(weights, *(it[batch] for it in table)).items():
                means[name] += (1 - DECAYS[0]) * (each - means[name])
                squares[name] += (1 - DECAYS[1]) * (each * each - squares[name])
                weights[name] -= rate * means[name] / (np.sqrt(squares[name]) + 1e-9)
        return weights
