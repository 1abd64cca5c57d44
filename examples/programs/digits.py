"""Two members train a digit classifier with NumPy alone, exchanging weights as arrays.

Each member has five of the ten digits.
"""

from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

import shoal

PIXELS, DIGITS, SHADES = 64, 10, 16
BATCH, RATE = 32, 0.03


def images(digits: range, *, new: bool = False) -> tuple[np.ndarray, np.ndarray]:
    """Return scikit-learn's images of some digits. `new` selects the held-out fifth."""
    pixels, labels = load_digits(return_X_y=True)
    chosen = np.isin(labels, digits) & ((np.arange(len(labels)) % 5 == 0) == new)
    return (pixels[chosen] / SHADES).astype(np.float32), labels[chosen]


def create_mesh(directory: Path, **mesh: Any) -> list[Path]:
    """Create the mesh.

    Steps of such a small model are very fast, so a round has many steps and a checkpoint many
    rounds.
    """
    weights = {"weight": np.zeros((DIGITS, PIXELS)), "bias": np.zeros(DIGITS)}
    mesh |= {"examples": 1_000_000, "local_steps": 100, "rounds_per_checkpoint": 16}
    return shoal.create_mesh(directory, weights, **mesh)


def train(node: Path, member: int) -> None:
    """Train as one member."""
    pixels, labels = images(range(5 * member, 5 * member + 5))
    rng = np.random.default_rng(member)
    with shoal.join_training(node) as mesh:
        while not mesh.done:
            weights, loss = mesh.receive(), 0.0
            for _ in range(mesh.steps):
                batch = rng.integers(len(labels), size=BATCH)
                scores = np.exp(pixels[batch] @ weights["weight"].T + weights["bias"])
                probabilities = scores / scores.sum(1, keepdims=True)
                loss -= (
                    float(np.log(probabilities[range(BATCH), labels[batch]]).mean()) / mesh.steps
                )
                probabilities[range(BATCH), labels[batch]] -= 1
                weights["weight"] -= RATE * probabilities.T @ pixels[batch] / BATCH
                weights["bias"] -= RATE * probabilities.mean(0)
            mesh.send(weights, steps=mesh.steps, examples=BATCH * mesh.steps, loss=loss)


def score(checkpoint: Path) -> float:
    """Return the accuracy on held-out images of all digits."""
    weights = load_file(checkpoint / "model.safetensors")
    pixels, labels = images(range(DIGITS), new=True)
    return float(((pixels @ weights["weight"].T + weights["bias"]).argmax(1) == labels).mean())
