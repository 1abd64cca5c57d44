"""A member's rounds whose steps another program makes: session.py without a model of its own."""

import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Self

import torch

from shoal.training.command_loop import CommandLoop, Inbox, Outbox
from shoal.training.door import Door
from shoal.training.model_config import is_statistic
from shoal.training.progress import Progress
from shoal.training.session import RoundOrder, RoundReport
from shoal.training.shared_vectors import SharedVectors
from shoal.training.weights_file import read_checkpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramConfig:
    """What the member's process has to know."""

    # Of the node, for the socket.
    directory: Path
    # Name and shape of each, in the order of the vector.
    tensors: list[tuple[str, tuple[int, ...]]]
    # How much data the program counts as having, for the weight of what it learns.
    shard_tokens: int
    # What an example counts as, and how many a step usually has.
    example_tokens: int
    batch: int

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Read what the node sends."""
        tensors = [(str(name), tuple(shape)) for name, shape in values["tensors"]]
        return cls(**{**values, "directory": Path(values["directory"]), "tensors": tensors})


class ProgramSession:
    """Gives a program the mesh's weights, and takes what it has made of them as a round."""

    def __init__(self, config: ProgramConfig, tell: Callable[[bool], None]) -> None:
        """tell: is told whether a program is there, or awaited."""
        self._config = config
        self._tell = tell
        self._sizes = [math.prod(shape) for _, shape in config.tensors]
        self.parameters = sum(self._sizes)
        self._door = Door(config.directory, config.tensors, self.parameters)
        self._shared = torch.frombuffer(self._door.weights, dtype=torch.float32)
        self._progress = Progress(torch.zeros(self.parameters))
        # Whether the program has the weights now, and cannot be asked anything.
        self.is_training = False

    @property
    def step_tokens(self) -> int:
        """What a step usually counts as."""
        return self._config.batch * self._config.example_tokens

    def allows(self, steps: int) -> bool:
        """There is no budget."""
        return steps > 0

    def share_text(self, members: Sequence[str]) -> None:
        """Nothing to divide: the program has its own data."""

    def rebase(self, weights: torch.Tensor, newer: Sequence[torch.Tensor] = ()) -> None:
        """As `Progress.rebase`."""
        self._progress.rebase(weights, newer)

    def run_round(
        self, order: RoundOrder, delta: torch.Tensor, before_step: Callable[[], None]
    ) -> RoundReport:
        """Have the program train, and write what it learned to `delta`; as in TrainingSession."""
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
        """Let a program make a round, and return what it says of that and how long it took. One
        that ends before it answers has changed nothing.

        listen: takes new starting points, so that the newest is ready when the program answers."""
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
            # The program need not wait for the copy that its result is compared with.
            keep = partial(delta.copy_, self._progress.x)
            answer = self._door.ask("train", keep, listen, steps=steps)
            seconds, self.is_training = time.perf_counter() - began, False
            if answer is None:
                continue
            if name := self._changed_statistic(delta):
                self._door.refuse(
                    f"training changed {name}, which this mesh keeps frozen; leave that layer in "
                    'evaluation mode, or found a mesh with statistics="local"'
                )
            elif self._progress.take(self._shared, delta):
                return answer, seconds
            else:
                self._door.refuse("the weights hold NaN or infinity: training diverged")

    def _changed_statistic(self, given: torch.Tensor) -> str:
        """The name of one that the program has changed, or ""."""
        pairs = zip(given.split(self._sizes), self._shared.split(self._sizes), strict=True)  # type: ignore[no-untyped-call]
        for (name, _), (before, after) in zip(self._config.tensors, pairs, strict=True):
            if is_statistic(name) and not torch.equal(before, after):
                return name
        return ""

    def rest(self) -> None:
        """Tell the program that all has been learned for now, and what came of it."""
        self._shared.copy_(self._progress.x)
        self._door.rest()

    def close(self) -> None:
        """Let the program go."""
        self._door.close()

    def evaluate_file(self, path: Path | None) -> dict[str, float]:
        """Return what the program measures of a checkpoint, None: of the present weights; {} if it
        measures nothing, or is not there. Raises FileNotFoundError."""
        if not self._door.is_open:
            return {}
        if path is None:
            self._shared.copy_(self._progress.x)
        else:
            read_checkpoint(path, self._shared)
        found = (self._door.ask("measure") or {}).get("values", {})
        return {str(name): float(value) for name, value in found.items()}

    def answers(self, path: Path | None) -> list[str]:
        """The program answers no questions."""
        del path
        return []

    def batch_losses(self, weights: torch.Tensor) -> list[float]:
        """Batches cannot be compared one by one."""
        del weights
        return []


class ProgramLoop(CommandLoop):
    """A further command: `rest`, once all has been learned for now."""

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
        """Take commands. The program's steps are not seen here, and while it makes them it can
        measure nothing."""
        only = "rebase" if self._program.is_training else None
        while (command := self._inbox.next_but_rounds(only)) is not None:
            self._execute(command)
        # Measuring is no part of the seconds that the session reports.
        self._measuring_s = 0.0


def serve_program(
    configuration: Mapping[str, Any], memory: int, inbox: Inbox, outbox: Outbox
) -> NoReturn:
    """Be the training process of a node whose steps another program makes. memory: as in
    SharedVectors."""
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
