"""Read each dataset into training, validation and test examples.

The division and every subsample use a fixed seed, so all methods and seeds see the same data.
"""

import csv
import json
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any, NamedTuple
from xml.etree import ElementTree

# Shoal's nodes hold out this share of their examples, so the baselines do as well.
HELD_OUT_SHARE = 0.1
MEDQUAD_INSTRUCTION, MEDQUAD_WORDS = "Answer briefly.", 24
MTS_INSTRUCTION, MTS_WORDS = "Name the section of the clinical note.", 20
JSON_INSTRUCTION = "Answer in JSON."
# Twelve intents of Banking77 that name one of four services and one of three problems.
PROBLEMS = ("declined", "pending", "fee")
SERVICE_INTENTS = {
    "card": ("declined_card_payment", "pending_card_payment", "card_payment_fee_charged"),
    "cash": ("declined_cash_withdrawal", "pending_cash_withdrawal", "cash_withdrawal_charge"),
    "transfer": ("declined_transfer", "pending_transfer", "transfer_fee_charged"),
    "top-up": ("top_up_failed", "pending_top_up", "top_up_by_card_charge"),
}
# The mean of fewer ratings is mostly noise.
RATINGS_MIN = 3
DIGITS_TESTED = 500


class Example(NamedTuple):
    """An input and its target. Members are formed by `group`: a label, a site or a genre."""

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


def shuffled[T](items: Sequence[T]) -> list[T]:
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


def banking77_json(folder: Path, size: int, spare: int, test: int) -> Data:
    """Customer queries, with the service and the problem of their intent as a JSON object."""
    answers = {
        intent: json.dumps({"service": service, "problem": problem})
        for service, intents in SERVICE_INTENTS.items()
        for problem, intent in zip(PROBLEMS, intents, strict=True)
    }
    train, tested = (
        shuffled(
            [
                Example(_prompt(JSON_INSTRUCTION, row["text"].strip()), answers[intent], intent)
                for row in _rows(folder / name)
                if (intent := row["category"]) in answers
            ]
        )
        for name in ("train.csv", "test.csv")
    )
    return divided(train[:size], train[size : size + spare], tested[:test])


def digits() -> Data:
    """Handwritten digits of 8 by 8 pixels from the UCI repository, as scikit-learn ships them."""
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    rows = zip(pixels / pixels.max(), map(str, labels), strict=True)
    examples = shuffled([Example(tuple(row), label, label) for row, label in rows])
    return divided(examples[DIGITS_TESTED:], [], examples[:DIGITS_TESTED])


def banking77_pairs(folder: Path, size: int, spare: int) -> Data:
    """Two queries, and whether they have the same intent. They are grouped by that label."""
    data = banking77(folder)
    # Validation pairs share no query with the members' pairs.
    parts = (data.train[spare:], data.train[:spare], data.test)
    owned, validation, test = (_pairs(part) for part in parts)
    return divided(owned[:size], validation, test)


def ncbi_disease(folder: Path, size: int | None = None, spare: int | None = None) -> Data:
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
        shares = _split_pages(site, "*.xml")
        for part, share, count in zip(parts, shares, (size, spare, test), strict=True):
            part += shuffled([pair for page in share for pair in _answers(page)])[:count]
    return divided(*parts)


def mts_dialog(folder: Path, size: int, spare: int) -> Data:
    """The start of a dialogue between doctor and patient, and the note section it belongs to."""
    train, validation, test = (
        [
            Example(
                _prompt(MTS_INSTRUCTION, start_of(row["dialogue"], MTS_WORDS)),
                row["section_header"],
                row["section_header"],
            )
            for row in rows
        ]
        for rows in _dialogues(folder)
    )
    return divided(shuffled(train)[:size], shuffled(validation)[:spare], test)


def movie_ratings(folder: Path, size: int) -> Data:
    """Titles and genres with the movie's mean rating, grouped by the first genre.

    Ratings are standardised, so that a new output layer starts near their mean.
    """
    ratings = defaultdict(list)
    for _, movie, rating, _ in dat_rows(folder / "ratings.dat"):
        ratings[movie].append(int(rating))
    rated = [
        Example(f"{title}: {names.replace('|', ', ')}", fmean(ratings[movie]), names.split("|")[0])
        for movie, title, names in dat_rows(folder / "movies.dat")
        if len(ratings[movie]) >= RATINGS_MIN
    ]
    data = _sampled(rated, size)
    known = [each.target for each in data.train]
    mean, deviation = fmean(known), pstdev(known)
    return _changed(data, lambda each: each._replace(target=(each.target - mean) / deviation))


def dat_rows(path: Path) -> list[list[str]]:
    """The cells of a file of MovieTweetings."""
    return [line.split("::") for line in path.read_text(encoding="utf-8").splitlines()]


def start_of(text: str, words: int) -> str:
    """The first words of a text."""
    return " ".join(text.split()[:words])


def _pairs(queries: Sequence[Example]) -> list[Example]:
    """Give every other query a partner of its own intent, and the rest one of another."""
    draws, pairs, by_intent = random.Random(0), [], defaultdict(list)
    for text, intent, _ in queries:
        by_intent[intent].append(text)
    for index, (text, intent, _) in enumerate(shuffled(queries)):
        other = draws.choice([each for each in by_intent if each != intent])
        label, wanted = ("different", other) if index % 2 else ("same", intent)
        if partners := [each for each in by_intent[wanted] if each != text]:
            pairs.append(Example([text, draws.choice(partners)], label, label))
    return pairs


def _sampled(examples: Sequence[Example], size: int) -> Data:
    """Give the members `size` examples. Of as many others, a third validates and the rest tests."""
    order = shuffled(examples)
    rest = order[size : 2 * size]
    return divided(order[:size], rest[: len(rest) // 3], rest[len(rest) // 3 :])


def _changed(data: Data, change: Callable[[Example], Example]) -> Data:
    return Data(*([*map(change, part)] for part in data))


def _dialogues(folder: Path) -> Iterator[list[dict[str, str]]]:
    for name in ("TrainingSet", "ValidationSet", "TestSet-1"):
        yield _rows(next(folder.glob(f"MTS-Dialog-{name}*.csv")))


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="", encoding="utf-8") as file:
        return [*csv.DictReader(file)]


def _sentences(path: Path) -> Iterator[Example]:
    for block in path.read_text(encoding="utf-8").split("\n\n"):
        if lines := [line.split("\t") for line in block.splitlines() if line]:
            words, tags = ([*column] for column in zip(*lines, strict=True))
            yield Example(words, tags, "no entity" if {*tags} == {"O"} else "entity")


def _split_pages(folder: Path, pattern: str) -> list[list[Path]]:
    """Half of the pages for the members, and a quarter each for validation and testing."""
    pages = shuffled(sorted(folder.glob(pattern)))
    return [pages[0::2], pages[1::4], pages[3::4]]


def _answers(page: Path) -> Iterator[Example]:
    for pair in ElementTree.parse(page).iter("QAPair"):
        question, answer = (pair.findtext(name, "").strip() for name in ("Question", "Answer"))
        if question and answer:
            prompt = _prompt(MEDQUAD_INSTRUCTION, question)
            yield Example(prompt, start_of(answer, MEDQUAD_WORDS), page.parent.name)


def _prompt(instruction: str, text: str) -> list[dict[str, str]]:
    return [{"role": "system", "content": instruction}, {"role": "user", "content": text}]
