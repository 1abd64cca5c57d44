"""Measures the newest committed model on this node's held-out text, between two steps.

Training pauses meanwhile, so this happens only occasionally.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.node.daemon.questions import Questions
from shoal.node.daemon.round import RoundFacts
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.storage.checkpoints import model_file
from shoal.node.telemetry.run_events import Evaluated, Row, loss_or_none, other_metrics

log = structlog.get_logger()

# An evaluation is followed by a pause of EVALUATION_REST times its duration, which limits it to 2 %
# of the time. In a run that ends, and once training is over, every checkpoint is evaluated.
EVALUATION_REST = 50
# The same for questions, which take at most 5 %.
ASK_REST = 20
# A measurement that follows (spot_checks.py).
Check = Callable[[], Awaitable[None]]


class Evaluation:
    """Runs at most one evaluation at a time. Of the heights committed meanwhile the newest follows;
    those committed during the pause are skipped."""

    def __init__(
        self,
        facts: RoundFacts,
        tell: Callable[[Row], None],
        *,
        found: Callable[[int, float], Awaitable[None]],
        rests: Callable[[], bool],
        questions: Questions,
    ) -> None:
        """found: is told the loss of a height; rests: whether there are pauses; questions: to ask
        the model now and then."""
        self._tell = tell
        self._facts = facts
        self._found = found
        self._rests = rests
        self._questions = questions
        self._ask_from = 0.0
        self._task: asyncio.Task[None] | None = None
        self._next: Callable[[], None] | None = None
        self._rest_until = 0.0

    def soon(
        self, trainer: TrainerProcess, height: int, directory: Path, check: Check | None = None
    ) -> None:
        """Evaluate the model in a checkpoint directory, unless the trainer is not ready, or during
        the pause; then run `check`, which has its own pause."""
        if not trainer.ready:
            return
        if self._task is not None and not self._task.done():
            self._next = partial(self.soon, trainer, height, directory, check)
            return
        resting = asyncio.get_running_loop().time() < self._rest_until
        resting = resting and self._facts.state != "finished" and self._rests()
        if not resting or check is not None:
            due = None if resting else (height, directory)
            self._begin(self._work(trainer, due, check))

    def _begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._task = asyncio.create_task(work, name="evaluation")
        self._task.add_done_callback(self._go_on)
        return self._task

    async def before(self, trainer: TrainerProcess) -> None:
        """Measure the model as it is before the training; newer checkpoints wait meanwhile."""
        while self._task is not None and not self._task.done():
            await asyncio.wait({self._task})
        await self._begin(self._work(trainer, (0, None), None))

    def _go_on(self, done: asyncio.Task[None]) -> None:
        following, self._next = self._next, None
        if following is not None and not done.cancelled():
            following()

    async def _work(
        self, trainer: TrainerProcess, due: tuple[int, Path | None] | None, check: Check | None
    ) -> None:
        try:
            if due is not None:
                await self._evaluate(trainer, *due)
            if check is not None:
                await check()
        except TrainingFailed:
            return

    async def _evaluate(self, trainer: TrainerProcess, height: int, place: Path | None) -> None:
        # From the disk, so that nothing waits in memory until a step ends.
        weights = None if place is None else model_file(place)
        found = await trainer.evaluate(str(height), weights)
        if not found.measured:
            return
        now = asyncio.get_running_loop().time()
        self._rest_until = now + EVALUATION_REST * found.seconds
        measured = found.measured
        # In a status 0 stands for none, and an easy task may be learned that well.
        self._facts.evaluations[height] = measured["loss"] or math.ulp(0)
        values = {f"held_out_{name}": round(value, 4) for name, value in measured.items()}
        log.info("checkpoint.evaluated", height=height, **values)
        held_out = loss_or_none(measured["loss"])
        metrics = other_metrics(measured)
        shown = {f"held_out_{name}": value for name, value in metrics.items()}
        self._facts.metrics = other_metrics(self._facts.metrics | shown)
        self._tell(
            Evaluated(time_s=time.time(), height=height, held_out_loss=held_out, metrics=metrics)
        )
        if held_out is not None:
            await self._found(height, held_out)
        if now >= self._ask_from or self._facts.state == "finished":
            took_s = await self._questions.ask(trainer, height, weights)
            # The first answers after those of before are what people wait for.
            self._ask_from = now + ASK_REST * took_s if height else 0.0

    async def close(self) -> None:
        """Cancel the current evaluation."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
