"""Join a mesh from your own training loop, with weights as named arrays. Needs only NumPy.

    with shoal.join_training("runs/lab/node0") as mesh:
        while not mesh.done:
            weights = mesh.receive()
            ...                         # about mesh.steps steps, in any framework
            mesh.send(weights, steps=mesh.steps, loss=loss)

door.py implements the node's side and describes the protocol.
"""

import logging
import math
import mmap
import os
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

import numpy as np
from numpy.typing import ArrayLike, NDArray

from shoal.training.client.ipc import Words, reachable

if TYPE_CHECKING:
    import torch

    from shoal.training.client.modules import Measure, ModuleTraining

log = logging.getLogger("shoal")

LOOK_S = 0.5
# Seconds to wait for the node before logging a warning.
PATIENCE_S = 3.0
MeasureArrays = Callable[[dict[str, NDArray[np.float32]]], float | Mapping[str, float]]


class Diverged(ValueError):
    """The node rejected the weights: they are not finite, or frozen statistics have changed."""


class ArrayTraining:
    """Exchanges weights with a mesh as NumPy arrays, for training in any framework.

    Returned by `shoal.join_training` when it is given no module. Alternate `receive` and `send`
    until `done` is true.
    """

    def __init__(self, directory: str | Path, measure: MeasureArrays | None = None) -> None:
        """Take the arguments of `join_training`, and wait for the node if it is not running."""
        self._measure = measure
        self._directory = Path(directory)
        if not self._directory.is_dir():
            raise FileNotFoundError(
                f"the node directory {directory} does not exist; create it with `shoal init` or "
                "`shoal join`"
            )
        self.steps = 1
        """The number of local steps that the mesh expects before the next `send`."""
        self.done = False
        """Whether the run has reached its end. It may be extended later."""
        self._words: Words | None = None
        self._memory: mmap.mmap | None = None
        # The weights in shared memory, by name.
        self.shared: dict[str, NDArray[np.float32]] = {}
        # The tensors that the mesh does not train. The node discards changes to them.
        self.frozen: list[str] = []
        # Whether `shared` holds weights to train. If not, the node may be using that memory.
        self.has_weights = False
        self._connect()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def receive(self) -> dict[str, NDArray[np.float32]]:
        """Return the weights to train next, which include the other members' updates.

        Raises Diverged if the node rejected the weights from the last `send`.
        """
        self.await_weights()
        return {name: values.copy() for name, values in self.shared.items()}

    def send(
        self,
        weights: Mapping[str, ArrayLike],
        *,
        steps: int = 1,
        examples: int | None = None,
        loss: float | None = None,
        metrics: Mapping[str, Any] | None = None,
    ) -> None:
        """Send the weights that result from training since `receive`.

        `steps` and `examples` count that training, `loss` is its mean loss, and `metrics` has other
        values to display, by name. Raises ValueError if the names or shapes differ from the mesh's.
        """
        if weights.keys() != self.shared.keys():
            name = sorted(weights.keys() ^ self.shared.keys())[0]
            where = "the mesh has no tensor" if name in weights else "the weights lack the tensor"
            raise ValueError(f"{where} {name}; send the same tensors that `receive` returned")
        for name, values in self.shared.items():
            found = np.asarray(weights[name])
            if found.shape != values.shape:
                raise ValueError(
                    f"{name} has shape {found.shape}, but the mesh expects {values.shape}"
                )
            if self.has_weights:
                values[...] = found
        self.hand_over(steps=steps, examples=examples, loss=loss, metrics=metrics or {})

    def await_weights(self) -> bool:
        """Wait until `shared` holds the next or the final weights; returns whether they are new."""
        were_there = self.has_weights
        while not self.has_weights and (not self.done or self._has_more()):
            was_done = self.done
            self._follow(self._hear())
            if self.done and not was_done:
                return True
        return self.has_weights and not were_there

    def hand_over(
        self, *, steps: int, examples: int | None, loss: float | None, metrics: Mapping[str, Any]
    ) -> None:
        """Return `shared`, which now holds the trained weights, to the node."""
        if not self.has_weights:
            # The run has ended or the node has restarted, so these weights are not needed.
            return
        self.has_weights = False
        self._say(
            word="trained",
            steps=int(steps),
            examples=examples and int(examples),
            loss=_numbers({"loss": loss}).get("loss"),
            metrics=_numbers(metrics),
        )

    def _measured(self) -> dict[str, float]:
        if self._measure is None:
            return {}
        found = self._measure(self.shared)
        values = found if isinstance(found, Mapping) else {"loss": found}
        if "loss" not in values:
            raise ValueError(
                f'`measure` returned {[*values]}, but must include "loss", which ranks the '
                "checkpoints"
            )
        numbers = _numbers(values)
        return numbers if "loss" in numbers else {}

    def close(self) -> None:
        """Disconnect. The node keeps running and waits for the next program."""
        if self._words is not None:
            self._words.close()
        self._words = None
        self.shared = {}

    def _follow(self, words: Mapping[str, Any]) -> None:
        kind = words["word"]
        if kind == "train":
            self.steps, self.done, self.has_weights = int(words["steps"]), False, True
        elif kind == "measure":
            self._say(word="measured", values=self._measured())
        elif kind == "done":
            self.done = True
        elif kind == "refused":
            raise Diverged(words["why"])

    def _has_more(self) -> bool:
        return self._words is not None and self._words.has_more()

    def _say(self, **words: Any) -> None:
        try:
            if self._words is not None:
                self._words.say(words)
        except OSError:
            # The next `_hear` detects the lost connection.
            return

    def _hear(self) -> dict[str, Any]:
        """Wait for a message, and reconnect if the node restarts."""
        while self._words is None or (words := self._words.hear()) is None:
            log.warning("the node in %s has stopped; waiting for it to restart", self._directory)
            self._connect()
        return words

    def _connect(self) -> None:
        """Wait for the node, and map the weights."""
        since, has_said = time.monotonic(), False
        while (connection := _connected(self._directory)) is None:
            if not has_said and time.monotonic() - since > PATIENCE_S:
                has_said = True
                log.warning(
                    "waiting for the node in %s; start it with `shoal run %s`, with program = "
                    "true under [train] in its node.toml",
                    self._directory,
                    self._directory,
                )
            time.sleep(LOOK_S)
        words = Words(connection)
        greeting, descriptor = words.hear_with_file()
        if greeting is None:
            words.close()
            return self._connect()
        size = os.fstat(descriptor).st_size
        self._memory = mmap.mmap(descriptor, size)
        os.close(descriptor)
        values = np.frombuffer(self._memory, np.float32)
        self._words, self.has_weights, self.shared, start = words, False, {}, 0
        for name, shape in greeting["tensors"]:
            end = start + int(np.prod(shape, dtype=np.int64))
            self.shared[name] = values[start:end].reshape(shape)
            start = end
        self.frozen = [*self.shared][len(self.shared) - greeting.get("frozen", 0) :]
        return None


def _numbers(values: Mapping[str, Any]) -> dict[str, float]:
    """Keep the values that are finite scalars, of any framework. JSON has no NaN."""
    found = {}
    for name, value in values.items():
        with suppress(TypeError, ValueError, RuntimeError):
            found[str(name)] = float(value)
    return {name: value for name, value in found.items() if math.isfinite(value)}


def _connected(directory: Path) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX)
    try:
        name, descriptor = reachable(directory)
        try:
            connection.connect(name)
        finally:
            os.close(descriptor)
    except OSError:
        connection.close()
        return None
    return connection


@overload
def join_training(
    directory: str | Path, *, measure: MeasureArrays | None = None
) -> ArrayTraining: ...


@overload
def join_training(
    directory: str | Path, module: "torch.nn.Module", measure: "Measure | None" = None
) -> "ModuleTraining": ...


def join_training(
    directory: str | Path,
    module: "torch.nn.Module | None" = None,
    measure: Callable[[Any], float | Mapping[str, float]] | None = None,
) -> "ArrayTraining | ModuleTraining":
    """Connect your own training loop to a node. Use the result as a context manager.

    `directory` is the directory of a node that has `program = true` under `[train]`. The node may
    be started before or after this call.

    If `module` is given, it is loaded with the mesh's weights immediately and updated every few
    calls of `step`. Otherwise, exchange arrays with `receive` and `send`.

    `measure` evaluates the module, or the arrays, on held-out data. It returns the loss, or a
    dictionary with "loss" and other metrics, and is used to rank checkpoints.
    """
    if module is None:
        return ArrayTraining(directory, measure)
    from shoal.training.client.modules import ModuleTraining

    return ModuleTraining(directory, module, measure)
