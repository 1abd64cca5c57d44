"""Text datasets that test Shoal's defaults on other domains, as NLTK distributes them."""

from collections.abc import Iterator
from pathlib import Path

from benchmarks.federated.datasets import Data, Example, divided, shuffled, start_of

REUTERS_WORDS = 30


def trec(folder: Path, test: int) -> Data:
    """Questions with one of 50 types of answer.

    The published test set has only 500 questions, so `test` training questions are added to it.
    """
    train, published = ([*_questions(folder / f"{name}.txt")] for name in ("train", "test"))
    # Some questions occur twice, and must not be on both sides of the division.
    asked = {each.input for each in published}
    train = shuffled([*{each.input: each for each in train if each.input not in asked}.values()])
    return _with_known_labels(divided(train[test:], [], published + train[:test]))


def reuters(folder: Path, size: int, spare: int) -> Data:
    """The first words of the news articles that have exactly one topic."""
    parts: dict[str, list[Example]] = {"training": [], "test": []}
    for name, *topics in map(str.split, _lines(folder / "cats.txt")):
        if len(topics) == 1:
            text = start_of(" ".join(_lines(folder / name)), REUTERS_WORDS)
            parts[name.partition("/")[0]].append(Example(text, topics[0], topics[0]))
    train = shuffled(parts["training"])
    return _with_known_labels(divided(train[:size], train[size : size + spare], parts["test"]))


def sentence_polarity(folder: Path, size: int, spare: int, test: int) -> Data:
    """Sentences of movie reviews, and whether the review is positive or negative."""
    sentences = [
        Example(line.strip(), label, label)
        for label in ("negative", "positive")
        for line in _lines(folder / f"rt-polarity.{label[:3]}", "utf-8")
    ]
    order = shuffled(sentences)
    return divided(order[:size], order[size : size + spare], order[-test:])


def _questions(path: Path) -> Iterator[Example]:
    for label, _, text in (line.partition(" ") for line in _lines(path)):
        yield Example(text, label, label)


def _lines(path: Path, encoding: str = "latin-1") -> list[str]:
    return [line for line in path.read_text(encoding).split("\n") if line.strip()]


def _with_known_labels(data: Data) -> Data:
    """Leave out the validation and test examples whose label no member has."""
    labels = {each.target for each in data.owned}
    return Data(*([each for each in part if each.target in labels] for part in data))
