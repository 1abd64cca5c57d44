"""How often a node stops training to see how good the committed model is."""

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from shoal.gossip.anchor import Anchor
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.daemon.evaluation import EVALUATION_REST, Evaluation
from shoal.node.daemon.questions import Questions
from shoal.node.daemon.round import RoundFacts
from shoal.node.daemon.trainer import Evaluated
from shoal.node.storage.checkpoints import MODEL_WEIGHTS, write_model
from shoal.training.weights_file import read_checkpoint

SIZE = 5
SCHEMA = ModelSchema((TensorSchema("weight", (SIZE,), 10),))


class Trainer:
    """Measures whatever it is given, and says that it took so long."""

    def __init__(self, seconds: float) -> None:
        self.ready = {"device": "none"}
        self.seconds = seconds
        self.measured: list[str] = []

    async def evaluate(self, tag: str, weights: Path) -> Evaluated:
        """Remember what was asked for."""
        found = torch.zeros(SIZE)
        read_checkpoint(weights, found)
        assert found.tolist() == [int(tag)] * SIZE
        self.measured.append(tag)
        return Evaluated({"loss": 2.5}, self.seconds)


async def measured_heights(
    seconds: float, *, pause: float, state: str, rests: bool, place: Path
) -> list[str]:
    """Which of three checkpoints, `pause` seconds apart, are measured, where one takes so long."""
    facts, trainer = RoundFacts(state=state), Trainer(seconds)
    found: dict[int, float] = {}

    async def note(height: int, loss: float) -> None:
        found[height] = loss

    questions = Questions(lambda name, value: asyncio.sleep(0))
    evaluation = Evaluation(
        facts, lambda row: None, found=note, rests=lambda: rests, questions=questions
    )
    for height in (1, 2, 3):
        directory = place / str(height)
        directory.mkdir()
        values = np.full(SIZE, height << 10, np.int32)
        write_model(directory / MODEL_WEIGHTS, Anchor(SCHEMA, values), height, bytes(32))
        evaluation.soon(trainer, height, directory)  # type: ignore[arg-type]
        await asyncio.sleep(pause)
    await evaluation.close()
    assert facts.evaluations == found == {int(tag): 2.5 for tag in trainer.measured}
    return trainer.measured


PAUSE = 0.05


@pytest.mark.parametrize(
    ("seconds", "state", "rests", "expected"),
    [
        # As long as the pauses last, or longer: the next ones go without.
        (10 * PAUSE / EVALUATION_REST, "training", True, ["1"]),
        # So quick that nobody notices: every one.
        (0.0, "training", True, ["1", "2", "3"]),
        # Nothing is kept from training: every one, and so the last.
        (10 * PAUSE / EVALUATION_REST, "finished", True, ["1", "2", "3"]),
        # The best one of a run that ends is to be found.
        (10 * PAUSE / EVALUATION_REST, "training", False, ["1", "2", "3"]),
    ],
)
def test_measuring_takes_a_fiftieth_of_the_training_time_at_most(
    tmp_path: Path, seconds: float, state: str, rests: bool, expected: list[str]
) -> None:
    found = measured_heights(seconds, pause=PAUSE, state=state, rests=rests, place=tmp_path)
    assert asyncio.run(found) == expected


def test_a_checkpoint_waits_until_the_model_before_the_training_is_measured(tmp_path) -> None:
    asked, may_answer = asyncio.Queue(), asyncio.Semaphore(0)

    class Slow(Trainer):
        """One answer at a time, as the training process gives them."""

        busy = False

        async def evaluate(self, tag: str, weights: Path | None) -> Evaluated:
            assert not self.busy
            self.busy = True
            asked.put_nowait(tag)
            await may_answer.acquire()
            self.busy = False
            self.measured.append(tag)
            return Evaluated({"loss": 2.5}, self.seconds)

    async def story() -> None:
        trainer: Any = Slow(0.0)
        nothing = Questions(lambda name, value: asyncio.sleep(0))
        evaluation = Evaluation(
            RoundFacts(),
            lambda row: None,
            found=lambda height, loss: asyncio.sleep(0),
            rests=lambda: False,
            questions=nothing,
        )
        evaluation.soon(trainer, 1, tmp_path)
        before = asyncio.create_task(evaluation.before(trainer))
        assert await asked.get() == "1"
        may_answer.release()
        assert await asked.get() == "0"
        evaluation.soon(trainer, 2, tmp_path)
        may_answer.release()
        await before
        assert await asked.get() == "2"
        may_answer.release()
        await asyncio.sleep(0)
        await evaluation.close()
        assert trainer.measured == ["1", "0", "2"]

    asyncio.run(story())
