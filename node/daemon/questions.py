"""The model's answers to sample questions from this node's validation data, over the run.

They show the user how training changes the model, and they never leave this machine.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from shoal.node.daemon.trainer import TrainerProcess

SHOWN_CHARACTERS = 300
# The database key of the answers.
ANSWERS = "answers"
# The number of answers kept for each question.
KEPT = 8


@dataclass(frozen=True, slots=True)
class Answer:
    """A checkpoint's answer. Height 0 is the model before training."""

    height: int
    text: str


@dataclass(frozen=True, slots=True)
class Example:
    """A question with its reference answer and the model's answers."""

    question: str
    wanted: str
    before: str
    now: str
    answers: list[Answer]


class Questions:
    """Collects the model's answers to the questions that the training process selected."""

    def __init__(self, remember: Callable[[str, bytes], Awaitable[None]]) -> None:
        self._remember = remember
        self.examples: list[Example] = []

    def restore(self, stored: bytes | None) -> None:
        """Load the answers that were stored before this start."""
        self.examples = _STORED.validate_json(stored or b"[]")

    async def ask(self, trainer: TrainerProcess, height: int, weights: Path | None) -> float:
        """Record a checkpoint's answers, or the current model's if `weights` is None.

        Returns the number of seconds for which training was paused.
        """
        asked = [(_short(one), _short(other)) for one, other in trainer.ready.get("questions", ())]
        if not asked:
            return 0.0
        answered = await trainer.ask(weights)
        if any(answered.answers):
            earlier = {each.question: each.answers for each in self.examples}
            self.examples = [
                _example(question, wanted, earlier.get(question, []), Answer(height, _short(text)))
                for (question, wanted), text in zip(asked, answered.answers, strict=True)
            ]
            await self._remember(ANSWERS, _STORED.dump_json(self.examples))
        return answered.seconds


_STORED = TypeAdapter(list[Example])


def _example(question: str, wanted: str, earlier: list[Answer], new: Answer) -> Example:
    """Add an answer if it has changed. A long history keeps the first and the newest answers."""
    first, *later = earlier if earlier and earlier[-1].text == new.text else [*earlier, new]
    before = "" if first.height else first.text
    return Example(question, wanted, before, new.text, [first, *later[1 - KEPT :]])


def _short(text: str) -> str:
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}…"
