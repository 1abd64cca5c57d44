"""Scores new checkpoints on a fixed sample of this node's validation data, between two steps.

Training pauses during an evaluation, so checkpoints are skipped when evaluations are slow. Members
skip by the same rules, which leaves them checkpoints in common (mesh_validation.py).
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.node.common.cancellation import cancel_and_wait
from shoal.node.daemon.questions import Questions
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.storage.checkpoints import model_file
from shoal.node.telemetry.learning_state import HELD_OUT
from shoal.node.telemetry.run_events import Evaluated, Row, loss_or_none, other_metrics
from shoal.training.scores import Score

log = structlog.get_logger()

# Training runs this many times as long as evaluation, which limits evaluation to 2 % of the time.
EVALUATION_REST = 50
# The same for sample answers, apart from those before and after training.
ASK_REST = 40
# Whatever it costs, a run with an end scores the first checkpoint after each of these parts.
RUN_PARTS = 4
# It may also spend this many seconds beyond its share, so a short run scores every checkpoint.
ALLOWANCE_S = 1.0


class Evaluation:
    """Runs one evaluation at a time. Of the checkpoints that arrive meanwhile, the newest waits."""

    def __init__(
        self,
        facts: RoundFacts,
        tell: Callable[[Row], None],
        *,
        found: Callable[[int, Score], Awaitable[None]],
        progress: Callable[[], float | None],
        questions: Questions,
    ) -> None:
        """Create it.

        Args:
            found: Receives the score of each height.
            progress: Returns the completed share of the run, or None if the run has no end.
        """
        self._tell = tell
        self._facts = facts
        self._found = found
        self._progress = progress
        self._questions = questions
        # The seconds that sample answers took during training, and the last ones alone.
        self._asking_s = self._answer_s = 0.0
        self._asked_height: int | None = None
        self._asking = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._next: Callable[[], None] | None = None
        self._rest_until = self._spent_s = self.last_s = 0.0
        self._last_height = self._due_height = self._last_part = 0
        # A program that connects after its node has started has missed the initial model.
        self._owes_initial = False

    @property
    def is_idle(self) -> bool:
        """Whether no evaluation is running."""
        return self._task is None or self._task.done()

    def soon(self, trainer: TrainerProcess, height: int, directory: Path) -> None:
        """Evaluate the checkpoint in `directory` if it is due."""
        if not trainer.ready:
            return
        if not self.is_idle:
            self._next = partial(self.soon, trainer, height, directory)
        elif self._is_due(height):
            self._begin(self._work(trainer, height, directory))

    def _is_due(self, height: int) -> bool:
        if self._facts.state == "finished":
            return True
        if (progress := self._progress()) is not None:
            part, self._last_part = self._last_part, int(RUN_PARTS * progress)
            budget_s = ALLOWANCE_S + self._facts.computing_seconds / EVALUATION_REST
            return part != self._last_part or self._spent_s + self.last_s <= budget_s
        if asyncio.get_running_loop().time() < self._rest_until:
            return False
        if self._due_height <= self._last_height:
            # Members whose pauses differ in length still meet at multiples of a power of two.
            stride = 1 << (height - self._last_height - 1).bit_length() if self._last_height else 1
            self._due_height = stride * math.ceil(height / stride)
        return height >= self._due_height

    def _begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._task = asyncio.create_task(work, name="evaluation")
        self._task.add_done_callback(self._start_next)
        return self._task

    async def now(self, trainer: TrainerProcess, height: int, directory: Path | None) -> None:
        """Evaluate a checkpoint, or the trainer's weights. New checkpoints wait until then."""
        while self._task is not None and not self._task.done():
            await asyncio.wait({self._task})
        if not height or height not in self._facts.evaluations:
            # A caller that stops waiting must not leave the trainer with an unread answer.
            await asyncio.shield(self._begin(self._work(trainer, height, directory)))

    def _start_next(self, done: asyncio.Task[None]) -> None:
        following, self._next = self._next, None
        if following is not None and not done.cancelled():
            following()

    async def _work(self, trainer: TrainerProcess, height: int, place: Path | None) -> None:
        with suppress(TrainingFailed):
            if height and self._owes_initial and not trainer.awaits_program:
                self._owes_initial = False
                await self._evaluate(trainer, 0, None)
            await self._evaluate(trainer, height, place)
            if not height:
                self._owes_initial = 0 not in self._facts.evaluations and trainer.awaits_program

    async def _evaluate(self, trainer: TrainerProcess, height: int, place: Path | None) -> None:
        # The trainer reads the weights from disk, so no copy waits in memory until its step ends.
        weights = None if place is None else model_file(place)
        found = await trainer.evaluate(str(height), weights)
        if not (score := found.measured):
            return
        now = asyncio.get_running_loop().time()
        self._rest_until, self._last_height = now + EVALUATION_REST * found.seconds, height
        # An estimate of the next evaluation. It is too high if this one filled the cache.
        self.last_s = found.seconds
        # The evaluation before training is outside the budget.
        self._spent_s += found.seconds if height else 0.0
        # In a status, 0 means "not evaluated", but an easy task can reach a loss of 0.
        self._facts.evaluations[height] = score["loss"] or math.ulp(0)
        held_out = loss_or_none(score["loss"])
        metrics = other_metrics(score)
        prefixed = {HELD_OUT + name: value for name, value in metrics.items()}
        logged = {"held_out_loss": score["loss"], **prefixed}
        rounded = {name: round(value, 4) for name, value in logged.items()}
        log.info("checkpoint.evaluated", height=height, **rounded)
        self._facts.held_out_metrics, self._facts.held_out_height = prefixed, height
        self._tell(
            Evaluated(time_s=time.time(), height=height, held_out_loss=held_out, metrics=metrics)
        )
        if held_out is not None:
            await self._found(height, score)
        if not height or self._may_ask():
            await self.ask(trainer, height, weights)

    def _may_ask(self) -> bool:
        # The last checkpoint of a run with an end is asked when it is scored in full.
        if self._facts.state == "finished" and self._progress() is None:
            return True
        budget_s = ALLOWANCE_S + self._facts.computing_seconds / ASK_REST
        return self._asking_s + self._answer_s <= budget_s

    async def ask(self, trainer: TrainerProcess, height: int, weights: Path | None) -> None:
        """Record a checkpoint's sample answers, unless they are the newest ones already."""
        async with self._asking:
            if height != self._asked_height:
                self._answer_s = await self._questions.ask(trainer, height, weights)
                self._asking_s += self._answer_s if height else 0.0
                self._asked_height = height

    async def close(self) -> None:
        """Cancel the current evaluation."""
        if self._task is not None:
            await cancel_and_wait(self._task)
