"""Read each dataset into training, validation and test examples.

The division and every subsample use a fixed seed, so all methods and seeds see the same data.
"""

import csv
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from xml.etree import ElementTree

T = TypeVar("T")
# Shoal's nodes hold out this share of their examples, so the baselines do as well.
HELD_OUT_SHARE = 0.1
MEDQUAD_INSTRUCTION, MEDQUAD_WORDS = "Answer briefly.", 24
MTS_INSTRUCTION, MTS_WORDS = "Name the section of the clinical note.", 20


class Example(NamedTuple):
    """An input and its target. Members are formed by `group`: a label, a site or a user."""

    input: Any
    target: Any
    group: str


class Data(NamedTuple):
    """The members own `train` and `held_out`. `spare` is further validation data, for tuning."""

    train: list[Example]
    held_out: list[Example]
    spare: list[Example]
    test: list[Example]

    @property
    def owned(self) -> list[Example]:
        """All examples of the members."""
        return self.train + self.held_out

    @property
    def validation(self) -> list[Example]:
        """The examples on which learning rates are tuned."""
        return self.held_out + self.spare


def shuffled(items: Sequence[T]) -> list[T]:
    """The items in a random order that is always the same."""
    return random.Random(0).sample(items, len(items))


def divided(owned: Sequence[Example], spare: Sequence[Example], test: Sequence[Example]) -> Data:
    """Hold out a random part of the members' examples."""
    examples, count = shuffled(owned), round(HELD_OUT_SHARE * len(owned))
    return Data(examples[count:], examples[:count], [*spare], [*test])


def banking77(folder: Path, size: int | None = None, spare: int = 0) -> Data:
    """Customer queries with one of 77 intents; `size` keeps so many training examples."""
    train, test = (
        [Example(row["text"], row["category"], row["category"]) for row in _rows(folder / name)]
        for name in ("train.csv", "test.csv")
    )
    train, size = shuffled(train), size or len(train)
    return divided(train[:size], train[size : size + spare], test)


def ncbi_disease(folder: Path, size: int, spare: int) -> Data:
    """Sentences with IOB tags for diseases, grouped by whether they mention one."""
    train, devel, test = (
        [*_sentences(folder / f"{name}.tsv")] for name in ("train", "devel", "test")
    )
    return divided(shuffled(train)[:size], shuffled(devel)[:spare], test)


def medquad(folder: Path, size: int, spare: int, test: int) -> Data:
    """Questions with the start of their answer, in the given numbers from each of four sites.

    All questions of a web page stay on one side of the division."""
    parts: list[list[Example]] = [[], [], []]
    for site in sorted(folder.iterdir()):
        pages = shuffled(sorted(site.glob("*.xml")))
        shares = (pages[0::2], pages[1::4], pages[3::4])
        for part, share, count in zip(parts, shares, (size, spare, test), strict=True):
            part += shuffled([pair for page in share for pair in _answers(page)])[:count]
    return divided(*parts)


def mts_dialog(folder: Path, size: int, spare: int) -> Data:
    """The start of a dialogue between doctor and patient, and the note section it belongs to."""
    train, validation, test = (
        [
            Example(
                _prompt(MTS_INSTRUCTION, _start(row["dialogue"], MTS_WORDS)),
                row["section_header"],
                row["section_header"],
            )
            for row in _rows(next(folder.glob(f"MTS-Dialog-{name}*.csv")))
        ]
        for name in ("TrainingSet", "ValidationSet", "TestSet-1")
    )
    return divided(shuffled(train)[:size], shuffled(validation)[:spare], test)


def clothing(folder: Path) -> Data:
    """Photos in ten classes. The publisher's small validation set serves as training data."""
    train, test = (
        [
            Example(str(path), path.parent.name, path.parent.name)
            for path in sorted(folder.resolve().glob(f"{name}/*/*.jpg"))
        ]
        for name in ("validation", "test")
    )
    return divided(train, [], test)


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="", encoding="utf-8") as file:
        return [*csv.DictReader(file)]


def _sentences(path: Path) -> Iterator[Example]:
    for block in path.read_text(encoding="utf-8").split("\n\n"):
        if lines := [line.split("\t") for line in block.splitlines() if line]:
            words, tags = ([*column] for column in zip(*lines, strict=True))
            yield Example(words, tags, "no entity" if {*tags} == {"O"} else "entity")


def _answers(page: Path) -> Iterator[Example]:
    for pair in ElementTree.parse(page).iter("QAPair"):
        question, answer = (pair.findtext(name, "").strip() for name in ("Question", "Answer"))
        if question and answer:
            prompt = _prompt(MEDQUAD_INSTRUCTION, question)
            yield Example(prompt, _start(answer, MEDQUAD_WORDS), page.parent.name)


def _prompt(instruction: str, text: str) -> list[dict[str, str]]:
    return [{"role": "system", "content": instruction}, {"role": "user", "content": text}]


def _start(text: str, words: int) -> str:
    return " ".join(text.split()[:words])
