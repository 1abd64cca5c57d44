"""The workload: a NumPy program that moves the model towards a target of its member's own."""

import random
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from shoal.client.arrays import ArrayTraining, Diverged
from shoal.node.storage.checkpoint_dirs import reading

TARGET = np.random.default_rng(0).normal(0, 0.1, (512, 512)).astype(np.float32)
ROUNDS_PER_CHECKPOINT = 2


def train(node: Path, seed: int, round_s: Callable[[], float], stopped: threading.Event) -> None:
    """Train until `stopped` is set. A round is spent asleep, so that it takes almost no CPU."""
    own = TARGET + np.random.default_rng(seed + 1).normal(0, 0.05, TARGET.shape).astype(np.float32)
    chance, length = random.Random(seed), 0.0
    while not stopped.is_set():
        with suppress(OSError, Diverged), ArrayTraining(node) as mesh:
            while True:
                weights = mesh.receive()["w"]
                # The first round at each length is irregular, which spreads the members over time.
                stretch = 1.0 if length == round_s() else chance.uniform(0.5, 1.5)
                length = round_s()
                if stopped.wait(stretch * length):
                    return
                error = own - weights
                loss = float(np.square(error).mean())
                mesh.send({"w": weights + 0.02 * error}, steps=mesh.steps, examples=80, loss=loss)
        stopped.wait(1)


def distance(node: Path) -> float:
    """The distance of a node's checkpoint from the common target; it is 1 before training."""
    with reading(node) as checkpoint:
        weights = load_file(checkpoint / "model.safetensors")["w"]
    return float(np.linalg.norm(weights - TARGET) / np.linalg.norm(TARGET))
