"""Training rounds whose steps a user program runs: like session.py, but without a model."""

import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Self

import torch

from shoal.training.client.ipc import Door
from shoal.training.models.config import is_statistic
from shoal.training.models.weights_file import read_checkpoint
from shoal.training.optim.progress import Progress
from shoal.training.scores import Score
from shoal.training.worker.command_loop import CommandLoop, Inbox, Outbox
from shoal.training.worker.session import RoundOrder, RoundReport
from shoal.training.worker.shared_vectors import SharedVectors


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramConfig:
    """The configuration of the training process when a user program trains."""

    # The node's directory, which contains the socket.
    directory: Path
    # The name and shape of each tensor, in the order of the flat vector.
    tensors: list[tuple[str, tuple[int, ...]]]
    # The data size attributed to the program, which weights its updates.
    shard_tokens: int
    # Tokens counted per example, and the default number of examples per step.
    example_tokens: int
    batch: int
    # The number of tensors at the end that the mesh does not train.
    frozen: int = 0

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Parse the configuration that the node sends."""
        tensors = [(str(name), tuple(shape)) for name, shape in values["tensors"]]
        return cls(**{**values, "directory": Path(values["directory"]), "tensors": tensors})


class ProgramSession:
    """Hands the mesh's weights to a program and turns the trained weights into a round."""

    def __init__(self, config: ProgramConfig, tell: Callable[[bool], None]) -> None:
        """`tell` is called with whether a program is connected."""
        self._config = config
        self._tell = tell
        self._sizes = [math.prod(shape) for _, shape in config.tensors]
        self.parameters = sum(self._sizes)
        self._door = Door(config.directory, config.tensors, self.parameters, config.frozen)
        self._shared = torch.frombuffer(self._door.weights, dtype=torch.float32)
        self._progress = Progress(torch.zeros(self.parameters))
        # Whether the program currently holds the weights and cannot answer requests.
        self.is_training = False

    @property
    def step_tokens(self) -> int:
        """The default number of tokens counted per step."""
        return self._config.batch * self._config.example_tokens

    def allows(self, steps: int) -> bool:
        """A user program has no privacy budget, so any steps are allowed."""
        return steps > 0

    def share_text(self, members: Sequence[str]) -> None:
        """Do nothing, because the program has its own data."""

    def rebase(self, weights: torch.Tensor, newer: Sequence[torch.Tensor] = ()) -> None:
        """See `Progress.rebase`."""
        self._progress.rebase(weights, newer)

    def run_round(
        self, order: RoundOrder, delta: torch.Tensor, before_step: Callable[[], None]
    ) -> RoundReport:
        """Have the program train, and write its update to `delta`, like TrainingSession."""
        trained, seconds = self._trained(order.steps, delta, before_step)
        steps = max(1, int(trained["steps"]))
        examples = int(trained["examples"] or steps * self._config.batch)
        return RoundReport(
            round=order.round,
            loss=math.nan if trained["loss"] is None else float(trained["loss"]),
            steps=steps,
            tokens=max(1, examples * self._config.example_tokens),
            seconds=seconds,
            metrics=trained["metrics"],
        )

    def _trained(
        self, steps: int, delta: torch.Tensor, listen: Callable[[], None]
    ) -> tuple[Mapping[str, Any], float]:
        """Have a program train one round, and return its report and the duration.

        A program that exits before replying has no effect. `listen` applies new starting weights,
        so that the newest are ready when the program replies.
        """
        self._door.rest(False)
        while True:
            if not self._door.is_open:
                self._tell(False)
                while not self._door.is_open:
                    listen()
                    self._door.wait()
            self._tell(True)
            listen()
            self._shared.copy_(self._progress.x)
            began, self.is_training = time.perf_counter(), True
            # Copy the starting weights after sending, so that the program need not wait for it.
            keep = partial(delta.copy_, self._progress.x)
            answer = self._door.ask("train", keep, listen, steps=steps)
            seconds, self.is_training = time.perf_counter() - began, False
            if answer is None:
                continue
            if name := self._changed_statistic(delta):
                self._door.refuse(
                    f"training changed {name}, which this mesh keeps frozen; keep that layer in "
                    'evaluation mode, or create a mesh with statistics="local"'
                )
            elif self._progress.take(self._shared, delta):
                return answer, seconds
            else:
                self._door.refuse(
                    "the weights contain NaN or infinity; training diverged, so try a lower "
                    "learning rate"
                )

    def _changed_statistic(self, given: torch.Tensor) -> str:
        """Return the name of a frozen statistic that the program has changed, or ""."""
        pairs = zip(given.split(self._sizes), self._shared.split(self._sizes), strict=True)  # type: ignore[no-untyped-call]
        for (name, _), (before, after) in zip(self._config.tensors, pairs, strict=True):
            if is_statistic(name) and not torch.equal(before, after):
                return name
        return ""

    def rest(self) -> None:
        """Tell the program that the run has reached its end, and give it the final weights."""
        self._shared.copy_(self._progress.x)
        self._door.rest()

    def close(self) -> None:
        """Disconnect the program."""
        self._door.close()

    def evaluate_file(self, path: Path | None, *, full: bool = False) -> Score:
        """Have the program evaluate a checkpoint, or the current weights if `path` is None.

        The score is empty if the program does not evaluate or is not connected. Raises
        FileNotFoundError.
        """
        del full  # The program chooses its own validation data.
        if not self._door.is_open:
            return Score()
        if path is None:
            self._shared.copy_(self._progress.x)
        else:
            read_checkpoint(path, self._shared)
        found = (self._door.ask("measure") or {}).get("values", {})
        return Score({str(name): float(value) for name, value in found.items()})

    def answers(self, path: Path | None) -> list[str]:
        """Return no answers, because a program cannot generate them."""
        del path
        return []

    def batch_losses(self, weights: torch.Tensor) -> list[float]:
        """Return no losses, because a program does not report them per batch."""
        del weights
        return []


class ProgramLoop(CommandLoop):
    """Adds the command `rest`, which is sent when the run has reached its end."""

    def __init__(
        self, session: ProgramSession, vectors: SharedVectors, inbox: Inbox, outbox: Outbox
    ) -> None:
        super().__init__(session, vectors, inbox, outbox)
        self._program = session

    def _execute(self, command: dict[str, Any]) -> None:
        if command["cmd"] == "rest":
            self._program.rest()
        else:
            super()._execute(command)

    def _before_step(self) -> None:
        """Run waiting commands. While the program trains it cannot evaluate, so only rebase."""
        only = "rebase" if self._program.is_training else None
        while (command := self._inbox.next_but_rounds(only)) is not None:
            self._execute(command)
        # The duration that the session reports already excludes evaluation.
        self._measuring_s = 0.0


def serve_program(
    configuration: Mapping[str, Any], memory: int, inbox: Inbox, outbox: Outbox
) -> NoReturn:
    """Run the training process for a user program. For `memory`, see SharedVectors."""
    config = ProgramConfig.from_json(configuration)
    outbox.send("text", shard_tokens=config.shard_tokens, about=[], is_shared=False)
    session = ProgramSession(config, lambda there: outbox.send("program", there=there))
    vectors = SharedVectors(memory, session.parameters)
    os.close(memory)
    outbox.send(
        "ready",
        params=session.parameters,
        step_tokens=session.step_tokens,
        device="your program",
        is_program=True,
    )
    ProgramLoop(session, vectors, inbox, outbox).run()
