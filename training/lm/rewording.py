"""Augment training questions with words from replayed questions. Used only with replay.

With replay (replay.py), a model must tell training questions from other ones. The easiest cue is
their first words, and a model that relies on it fails on paraphrases. Copies of the training
questions that begin like replayed ones force it to use their content instead.
"""

import random
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

import numpy as np

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, TARGET, Marks
from shoal.training.lm.generation import MESSAGE, prompt
from shoal.training.lm.replay import Replay
from shoal.training.lm.tokenizer import Tokenizer, Tokens

# Large datasets and long questions have enough variety of their own.
QUESTIONS_MAX, QUESTION_TOKENS = 128, 32
ANSWER_TOKENS = 32
# The most words that are inserted before a question, and within it.
BEFORE, WITHIN = 7, 3


def with_rewordings(corpus: Corpus, replay: Replay, tokenizer: Tokenizer, seed: int) -> Corpus:
    """Return the corpus with augmented copies of some of its questions appended."""
    assert corpus.marks is not None, "replay is for conversations"
    draws = random.Random(seed)
    replayed = [words for words, _ in _questions(replay.tokens, replay.marks, tokenizer, draws)]
    own = _questions(corpus.train, corpus.marks[0], tokenizer, draws)
    tokens, marks = list[int](), list[int]()
    for words, answer in islice(own, QUESTIONS_MAX if replayed else 0):
        begins, within = ([w.strip("?.") for w in each] for each in draws.choices(replayed, k=2))
        # Keep all original words, since any of them may determine the answer.
        words[0] = words[0].lower()
        place, start = draws.randrange(len(words)), draws.randrange(len(within))
        words[place:place] = within[start : start + draws.randint(0, WITHIN)]
        text = " ".join(begins[: draws.randint(2, BEFORE)] + words)
        if question := prompt(tokenizer, [{"role": "user", "content": text}]):
            tokens += question + answer
            marks += [FIRST, *[0] * (len(question) - 1), *[TARGET] * len(answer)]
    return replace(
        corpus,
        train=np.append(corpus.train, np.array(tokens, corpus.train.dtype)),
        marks=(np.append(corpus.marks[0], np.array(marks, np.uint8)), corpus.marks[1]),
    )


def _questions(
    tokens: Tokens, marks: Marks, tokenizer: Tokenizer, draws: random.Random
) -> Iterator[tuple[list[str], list[int]]]:
    """Yield the words of short opening questions and the start of their answers, shuffled."""
    usual = prompt(tokenizer, [{"role": "user", "content": MESSAGE}])
    before, _, after = tokenizer.spelled(usual).partition(MESSAGE)
    starts = np.flatnonzero(marks & FIRST).tolist()
    for start in draws.sample(starts, min(len(starts), 8 * QUESTIONS_MAX)):
        near = marks[start : start + len(usual) + QUESTION_TOKENS]
        begin = start + int(np.argmax(near == TARGET))
        question = tokenizer.spelled(tokens[start:begin].tolist())
        words = question.removeprefix(before).removesuffix(after).split()
        if words and question.startswith(before) and question.endswith(after):
            length = int(np.cumprod(marks[begin : begin + ANSWER_TOKENS] == TARGET).sum())
            yield words, tokens[begin : begin + length].tolist()
