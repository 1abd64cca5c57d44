"""What the model answers to this node's held-out questions: before the training, and since.

People read it to see the model learn. It never leaves their machine.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from shoal.node.daemon.trainer import TrainerProcess

SHOWN_CHARACTERS = 300
# Where the database keeps them.
ANSWERS = "answers"
# For each question.
KEPT = 8


@dataclass(frozen=True, slots=True)
class Answer:
    """What a checkpoint said; height 0 is the model before the training."""

    height: int
    text: str


@dataclass(frozen=True, slots=True)
class Example:
    """One question, the answer in the text, and those of the model."""

    question: str
    wanted: str
    before: str
    now: str
    answers: list[Answer]


class Questions:
    """Asks a model the questions of its training process."""

    def __init__(self, remember: Callable[[str, bytes], Awaitable[None]]) -> None:
        self._remember = remember
        self.examples: list[Example] = []

    def restore(self, stored: bytes | None) -> None:
        """Take up what was answered before this start."""
        self.examples = _STORED.validate_json(stored or b"[]")

    async def ask(self, trainer: TrainerProcess, height: int, weights: Path | None) -> float:
        """Note what a checkpoint answers; None: the model as it was before the training.

        Returns the seconds that training was paused."""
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
    """Only changes are kept, and of too many the first and the newest."""
    first, *later = earlier if earlier and earlier[-1].text == new.text else [*earlier, new]
    before = "" if first.height else first.text
    return Example(question, wanted, before, new.text, [first, *later[1 - KEPT :]])


def _short(text: str) -> str:
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}…"
