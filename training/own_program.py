"""What a program of one's own uses to take part in a mesh: weights as arrays by name. Needs numpy
alone.

    with shoal.join_training("runs/lab/node0") as mesh:
        while not mesh.done:
            weights = mesh.receive()
            ...                         # mesh.steps steps or so, by any framework
            mesh.send(weights, steps=mesh.steps, loss=loss)

door.py is the other end, and has the words.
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

from shoal.training.door import Words, reachable

if TYPE_CHECKING:
    import torch

    from shoal.training.own_module import Measure, ModuleTraining

log = logging.getLogger("shoal")

LOOK_S = 0.5
# Before saying that nobody is there.
PATIENCE_S = 3.0
MeasureArrays = Callable[[dict[str, NDArray[np.float32]]], float | Mapping[str, float]]


class Diverged(ValueError):
    """The mesh refuses weights: they are not finite, or frozen statistics have changed."""


class ArrayTraining:
    """A member of a mesh whose steps this program makes."""

    def __init__(self, directory: str | Path, measure: MeasureArrays | None = None) -> None:
        """As `join_training`. Waits for the node if it does not run yet."""
        self._measure = measure
        self._directory = Path(directory)
        if not self._directory.is_dir():
            raise FileNotFoundError(f"there is no directory {directory}; `shoal init` makes one")
        self.steps = 1
        """How many steps the mesh expects before the next `send`."""
        self.done = False
        """Whether all that the mesh wants to learn has been learned; more may come later."""
        self._words: Words | None = None
        self._memory: mmap.mmap | None = None
        # The weights in shared memory, by name.
        self.shared: dict[str, NDArray[np.float32]] = {}
        # Whether they are there to train from; else the node may be using that memory.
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
        """Return the weights to train from now, with what others have learned.

        Raises Diverged if the last ones that were sent are refused."""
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
        """Say what was learned since `receive`.

        steps, examples: how many there were; loss: their mean; metrics: other numbers to show, by
        name. Raises ValueError unless these are the mesh's tensors."""
        if weights.keys() != self.shared.keys():
            name = sorted(weights.keys() ^ self.shared.keys())[0]
            where = "the mesh has no" if name in weights else "there is no"
            raise ValueError(f"{where} {name}; send the tensors that `receive` gives")
        for name, values in self.shared.items():
            found = np.asarray(weights[name])
            if found.shape != values.shape:
                raise ValueError(f"{name} has the shape {found.shape}, the mesh's {values.shape}")
            if self.has_weights:
                values[...] = found
        self.hand_over(steps=steps, examples=examples, loss=loss, metrics=metrics or {})

    def await_weights(self) -> bool:
        """Wait until the weights to train from are in `shared`, or what came of it all; returns
        whether there are others than before."""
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
        """Give `shared` back with what was learned."""
        if not self.has_weights:
            # The mesh has enough, or its node has ended since: nobody waits for these.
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
            raise ValueError(f'`measure` returned {[*values]}; checkpoints are judged by "loss"')
        numbers = _numbers(values)
        return numbers if "loss" in numbers else {}

    def close(self) -> None:
        """Leave. The node goes on and waits for the next program."""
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
            # Found out by the next `_hear`.
            return

    def _hear(self) -> dict[str, Any]:
        """Wait for words; from another start of the node, if this one has ended."""
        while self._words is None or (words := self._words.hear()) is None:
            log.warning("the node of %s has ended; waiting for it", self._directory)
            self._connect()
        return words

    def _connect(self) -> None:
        """Wait for the node, and map the weights."""
        since, has_said = time.monotonic(), False
        while (connection := _connected(self._directory)) is None:
            if not has_said and time.monotonic() - since > PATIENCE_S:
                has_said = True
                log.warning(
                    "waiting for the node of %s: start it with `shoal run %s`; its node.toml needs "
                    "program = true under [train]",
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
        return None


def _numbers(values: Mapping[str, Any]) -> dict[str, float]:
    """Those that are one finite number, of any framework. JSON has no NaN."""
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
    """Take part in a mesh with this program's own training, until the `with` block ends.

    directory: of a node with program = true under [train]; it may be started before or after.
    module: gets the mesh's weights at once, and after every few calls of `step`. Without one, use
    `receive` and `send`. measure: returns the loss, or "loss" and other values by name, of the
    module or the arrays on data that nobody trains on; checkpoints are judged by it.
    """
    if module is None:
        return ArrayTraining(directory, measure)
    from shoal.training.own_module import ModuleTraining

    return ModuleTraining(directory, module, measure)
