"""Two members learn to read digits with numpy alone: weights come and go as arrays.

Each has five digits of ten.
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
    """Images of some digits that come with scikit-learn. new: the fifth that nobody trains on."""
    pixels, labels = load_digits(return_X_y=True)
    chosen = np.isin(labels, digits) & ((np.arange(len(labels)) % 5 == 0) == new)
    return (pixels[chosen] / SHADES).astype(np.float32), labels[chosen]


def found(directory: Path, **mesh: Any) -> list[Path]:
    """Found the mesh. Steps of so small a model take no time, so a round has many, and a
    checkpoint many rounds."""
    weights = {"weight": np.zeros((DIGITS, PIXELS)), "bias": np.zeros(DIGITS)}
    mesh |= {"examples": 1_000_000, "local_steps": 100, "rounds_per_checkpoint": 16}
    return shoal.found_mesh(directory, weights, **mesh)


def train(node: Path, member: int) -> None:
    """One member's program."""
    pixels, labels = images(range(5 * member, 5 * member + 5))
    draws = np.random.default_rng(member)
    with shoal.join_training(node) as mesh:
        while not mesh.done:
            weights, loss = mesh.receive(), 0.0
            for _ in range(mesh.steps):
                batch = draws.integers(len(labels), size=BATCH)
                scores = np.exp(pixels[batch] @ weights["weight"].T + weights["bias"])
                chances = scores / scores.sum(1, keepdims=True)
                loss -= float(np.log(chances[range(BATCH), labels[batch]]).mean()) / mesh.steps
                chances[range(BATCH), labels[batch]] -= 1
                weights["weight"] -= RATE * chances.T @ pixels[batch] / BATCH
                weights["bias"] -= RATE * chances.mean(0)
            mesh.send(weights, steps=mesh.steps, examples=BATCH * mesh.steps, loss=loss)


def score(checkpoint: Path) -> float:
    """The share of new images of all digits that are read."""
    weights = load_file(checkpoint / "model.safetensors")
    pixels, labels = images(range(DIGITS), new=True)
    return float(((pixels @ weights["weight"].T + weights["bias"]).argmax(1) == labels).mean())
