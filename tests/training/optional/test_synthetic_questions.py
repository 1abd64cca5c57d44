"""Questions from related words, with an encoder whose topics are known."""

import zlib

import torch
from torch.nn.functional import normalize

from shoal.training.optional.synthetic_questions import (
    RELATED_WORDS,
    Vocabulary,
    synthetic_questions,
)

TOPICS = ("pet", "fee", "map")
ROWS = [
    ("Is my pet welcome?", "Yes."),
    ("What is the fee?", "Nine."),
    ("Where is the map?", "Upstairs."),
]
WORDS = [
    *(f"{topic}{number}" for topic in TOPICS for number in range(RELATED_WORDS)),
    *(f"other{number}" for number in range(2000)),
]


def embed(texts):
    """A text's vector is the sum of its words'. A word belongs to the topic it begins with."""

    def vector(word):
        noise = torch.randn(64, generator=torch.Generator().manual_seed(zlib.crc32(word.encode())))
        return torch.cat([torch.tensor([20.0 * word.startswith(each) for each in TOPICS]), noise])

    return normalize(
        torch.stack([sum(map(vector, each.lower().split() or [""])) for each in texts])
    )


VOCABULARY = Vocabulary(WORDS, embed(WORDS))


def counts(text):
    return [text.count(each) for each in TOPICS]


def test_a_question_gets_the_row_of_its_main_topic_and_covers_new_words():
    found = synthetic_questions(ROWS, VOCABULARY, embed, count=600, seed=0)
    assert len(found.related) > 400 and len(found.related) + len(found.unrelated) <= 600
    assert all(counts(text)[row] == max(counts(text)) for text, row in found.related)
    used = {word.strip("?") for text, _ in found.related for word in text.split()}
    assert sum(any(counts(each)) for each in used) >= len(TOPICS) * RELATED_WORDS
    assert any(sorted(counts(text))[1] for text, _ in found.related), "some mix two topics"


def test_unrelated_questions_have_no_topic_and_include_such_candidates():
    candidates = ["Why do birds sing?", "How high is the fee7?"]
    found = synthetic_questions(ROWS, VOCABULARY, embed, count=600, seed=0, candidates=candidates)
    assert len(found.unrelated) > 60 and not any(any(counts(each)) for each in found.unrelated)
    assert candidates[0] in found.unrelated


def test_the_seed_determines_the_questions():
    first, again, other = (
        synthetic_questions(ROWS, VOCABULARY, embed, count=30, seed=seed) for seed in (0, 0, 1)
    )
    assert first == again != other


def test_questions_of_one_word_or_only_punctuation_are_accepted():
    rows = [("fee", "Nine."), ("???", "Pardon?"), ("pet ?", "Yes."), ("? map", "Upstairs.")]
    assert synthetic_questions(rows, VOCABULARY, embed, count=100, seed=0).related
