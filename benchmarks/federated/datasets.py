"""Read each dataset into training, validation and test examples.

The division and every subsample use a fixed seed, so all methods and seeds see the same data.
"""

import csv
import gzip
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any, NamedTuple, TypeVar
from xml.etree import ElementTree

T = TypeVar("T")
# Shoal's nodes hold out this share of their examples, so the baselines do as well.
HELD_OUT_SHARE = 0.1
CHOICE_INSTRUCTION, CHOICE_LETTERS, CHOICE_WORDS = "Choose the topic.", "ABCD", 10
MEDQUAD_INSTRUCTION, MEDQUAD_WORDS = "Answer briefly.", 24
MEDQUAD_TOPICS = ("information", "treatment", "research", "outlook")
MTS_INSTRUCTION, MTS_WORDS = "Name the section of the clinical note.", 20
NCBI_WORDS = 40
# The mean of fewer ratings is mostly noise.
RATINGS_MIN = 3
# Shorter prompts are mostly single numbers and letters.
PROMPT_WORDS = range(2, 26)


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


def banking77_pairs(folder: Path, size: int, spare: int) -> Data:
    """Two queries, and whether they have the same intent. They are grouped by that label."""
    data = banking77(folder)
    # Validation pairs share no query with the members' pairs.
    parts = (data.train[spare:], data.train[:spare], data.test)
    owned, validation, test = (_pairs(part) for part in parts)
    return divided(owned[:size], validation, test)


def banking77_choices(folder: Path, size: int, spare: int, test: int) -> Data:
    """A query with four lettered intents, and the letter of its own. They are grouped by intent."""
    data, draws = banking77(folder, size, spare), random.Random(0)
    intents = sorted({each.group for each in data.owned})
    data = data._replace(test=shuffled(data.test)[:test])
    return _changed(data, lambda each: _lettered(each, CHOICE_INSTRUCTION, intents, draws))


def ncbi_disease(folder: Path, size: int | None = None, spare: int | None = None) -> Data:
    """Sentences with IOB tags for diseases, grouped by whether they mention one."""
    train, devel, test = (
        [*_sentences(folder / f"{name}.tsv")] for name in ("train", "devel", "test")
    )
    return divided(shuffled(train)[:size], shuffled(devel)[:spare], test)


def ncbi_mentions(folder: Path, size: int, spare: int) -> Data:
    """The first words of a sentence, and whether they mention a disease."""

    def classified(sentence: Example) -> Example:
        label = "none" if {*sentence.target[:NCBI_WORDS]} == {"O"} else "disease"
        return Example(" ".join(sentence.input[:NCBI_WORDS]), label, label)

    return _changed(ncbi_disease(folder, size, spare), classified)


def medquad(folder: Path, size: int, spare: int, test: int) -> Data:
    """Questions with the start of their answer, in the given numbers from each of four sites.

    All questions of a web page stay on one side of the division."""
    parts: list[list[Example]] = [[], [], []]
    for site in sorted(folder.iterdir()):
        shares = _split_pages(site, "*.xml")
        for part, share, count in zip(parts, shares, (size, spare, test), strict=True):
            part += shuffled([pair for page in share for pair in _answers(page)])[:count]
    return divided(*parts)


def medquad_passages(folder: Path, size: int, spare: int, test: int) -> Data:
    """Like `medquad`, with the plain question as the input."""
    data = medquad(folder, size, spare, test)
    return _changed(data, lambda each: each._replace(input=each.input[-1]["content"]))


def medquad_topics(folder: Path, size: int, spare: int, test: int) -> Data:
    """Single sentences of answers, with their question's type if it is one of the most frequent.

    All sentences of a web page stay on one side of the division."""
    owned, validation, unseen = (
        shuffled([sentence for page in share for sentence in _topics(page)])
        for share in _split_pages(folder, "*/*.xml")
    )
    return divided(owned[:size], validation[:spare], unseen[:test])


def medquad_choices(folder: Path, size: int, spare: int, test: int) -> Data:
    """Two multiple-choice tasks with two groups each: a question's type, and an answer's disease.

    All questions of a web page stay on one side of the division."""
    parts, draws = [], random.Random(0)
    for pages, count in zip(_split_pages(folder, "*/*.xml"), (size, spare, test), strict=True):
        examples, part = shuffled([each for page in pages for each in _subjects(page)]), []
        for task in ("topic", "disease"):
            own = [each for each in examples if each.group == task]
            options = sorted({each.target for each in own})
            for number, each in enumerate(own[: count // 2]):
                question = _lettered(each, f"Choose the {task}.", options, draws)
                part.append(question._replace(group=f"{task} {number % 2}"))
        parts.append(part)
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


def mts_summaries(folder: Path, words: int) -> Data:
    """All dialogues of at most so many words with their notes, grouped by the note's section."""
    parts = (
        [
            Example(row["dialogue"], row["section_text"], row["section_header"])
            for row in rows
            if len(row["dialogue"].split()) <= words
        ]
        for rows in _dialogues(folder)
    )
    return divided(*parts)


def movie_genres(folder: Path, size: int) -> Data:
    """Titles with their genres, grouped by the first genre."""
    movies = (row for row in dat_rows(folder / "movies.dat") if row[2])
    genres = ((title, names.split("|")) for _, title, names in movies)
    return _sampled([Example(title, names, names[0]) for title, names in genres], size)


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


def clothing(folder: Path, classes: Sequence[str] = ()) -> Data:
    """Photos in `classes` or all ten. The publisher's validation set serves as training data."""
    train, test = (
        [
            Example(str(path), path.parent.name, path.parent.name)
            for path in sorted(folder.resolve().glob(f"{name}/*/*.jpg"))
            if not classes or path.parent.name in classes
        ]
        for name in ("validation", "test")
    )
    return divided(train, [], test)


def telephone_prompts(folder: Path, spare: int, test: int) -> Data:
    """Recorded sentences of a telephone system, grouped by its function, such as voicemail."""
    with gzip.open(next(folder.rglob("*.txt.gz")), "rt", encoding="utf-8") as file:
        lines = [line.strip().partition(": ") for line in file]
    sounds = next(folder.resolve().glob("asterisk/sounds/*"))
    by_text = {
        text.lower(): Example(str(path), text, re.split("[-/]", name)[0])
        for name, _, text in lines
        if len(text.split()) in PROMPT_WORDS and (path := sounds / f"{name}.wav").is_file()
        # Brackets describe sounds that are not speech.
        if not re.search(r"[(\[<]", text)
    }
    order = shuffled([*by_text.values()])
    return divided(order[test + spare :], order[test : test + spare], order[:test])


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


def _topics(page: Path) -> Iterator[Example]:
    for pair in ElementTree.parse(page).iter("QAPair"):
        topic = next(pair.iter("Question")).get("qtype")
        if topic in MEDQUAD_TOPICS:
            sentences = re.split(r"(?<=[.?!])\s+", pair.findtext("Answer", "").strip())
            yield from (Example(start_of(s, MEDQUAD_WORDS), topic, topic) for s in sentences if s)


def _subjects(page: Path) -> Iterator[Example]:
    root = ElementTree.parse(page)
    for pair in root.iter("QAPair"):
        question, disease = next(pair.iter("Question")), root.findtext("Focus")
        if disease and (answer := pair.findtext("Answer", "").strip()):
            yield Example(question.text, question.get("qtype"), "topic")
            yield Example(start_of(answer, CHOICE_WORDS), disease, "disease")


def _lettered(
    example: Example, instruction: str, targets: Sequence[str], draws: random.Random
) -> Example:
    """Turn an example into a choice between its own target and random other ones."""
    others = [each for each in targets if each != example.target]
    options = draws.sample(others, len(CHOICE_LETTERS) - 1)
    options.insert(at := draws.randrange(len(CHOICE_LETTERS)), example.target)
    lines = map("{}. {}".format, CHOICE_LETTERS, (each.replace("_", " ") for each in options))
    text = "\n".join([example.input.strip(), *lines])
    return Example(_prompt(instruction, text), CHOICE_LETTERS[at], example.group)


def _prompt(instruction: str, text: str) -> list[dict[str, str]]:
    return [{"role": "system", "content": instruction}, {"role": "user", "content": text}]
