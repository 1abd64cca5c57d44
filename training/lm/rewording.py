"""Augment short training questions, so that a model also answers their paraphrases.

The easiest way to tell a few questions apart is by their first words, and a model that relies on
those fails on paraphrases. Copies with other words inserted force it to use their content instead.
With `train.rehearsal`, the words come from replayed questions, which the model must tell apart too.
Otherwise they are random.
"""

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice, product

import numpy as np

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import Marks
from shoal.training.lm.generation import prompt
from shoal.training.lm.opening_questions import Opening, Openings
from shoal.training.lm.packing import document_begins
from shoal.training.lm.replay import Replay, encoded
from shoal.training.lm.tokenizer import Tokenizer, Tokens

# Large datasets have enough variety of their own.
QUESTIONS_MAX = 128
ANSWER_TOKENS = 32
# The most words that are inserted before a question, and within it.
BEFORE, WITHIN = 7, 3
# Random words are for corpora of up to SMALL_TOKENS, in runs of at least EPOCHS_MIN epochs.
SMALL_TOKENS, EPOCHS_MIN, COPIES_MAX = 40_000, 4, 32
# The most random words in a question, and the number of tokens that they are drawn from.
RANDOM_WORDS_MAX, COMMON_TOKENS = 6, 6000


def with_rewordings(corpus: Corpus, replay: Replay, tokenizer: Tokenizer, seed: int) -> Corpus:
    """Return the corpus with augmented copies of some of its questions appended."""
    assert corpus.marks is not None, "replay is for conversations"
    draws = random.Random(seed)
    replayed = [each.words for each, _ in _questions(replay.tokens, replay.marks, tokenizer, draws)]
    own = _questions(corpus.train, corpus.marks[0], tokenizer, draws)
    examples = []
    for opening, answer in islice(own, QUESTIONS_MAX if replayed else 0):
        begins, within = ([w.strip("?.") for w in each] for each in draws.choices(replayed, k=2))
        # Keep all original words, since any of them may determine the answer.
        words = [opening.words[0].lower(), *opening.words[1:]]
        place, start = draws.randrange(len(words)), draws.randrange(len(within))
        words[place:place] = within[start : start + draws.randint(0, WITHIN)]
        words[:0] = begins[: draws.randint(2, BEFORE)]
        if question := prompt(tokenizer, opening.messages(words)):
            examples.append((question, answer))
    return extended(corpus, map(encoded, examples))


def varied_epochs(size: int, run_tokens: int) -> int:
    """Return the number of epochs to vary in a corpus of this size, or 0 if it needs no variety."""
    epochs = min(COPIES_MAX, round(run_tokens / size))
    return epochs if epochs >= EPOCHS_MIN and size <= SMALL_TOKENS else 0


def with_varied_questions(corpus: Corpus, tokenizer: Tokenizer, seed: int, epochs: int) -> Corpus:
    """Return a corpus that a run reads once, in place of a small one that it would read often.

    In all epochs but one, each short opening question gets new random words.
    """
    assert corpus.marks is not None, "questions are in documents"
    if not epochs:
        return corpus
    draws, marks = random.Random(seed), corpus.marks[0]
    documents = [*Openings(tokenizer).of(corpus.train, marks)]
    if not any(each.words for *_, each in documents) or not (common := _common_words(tokenizer)):
        return corpus
    parts = []
    for _, (start, end, opening) in product(range(epochs - 1), documents):
        words, begin = opening.words, opening.answer
        noisy = [*words]
        for _ in range(draws.randint(0, RANDOM_WORDS_MAX) if words else 0):
            noisy.insert(draws.randrange(len(noisy)), draws.choice(common))
        if words and (question := prompt(tokenizer, opening.messages(noisy))):
            parts += [encoded((question, [])), (corpus.train[begin:end], marks[begin:end])]
        else:
            parts.append((corpus.train[start:end], marks[start:end]))
    return extended(corpus, parts)


def extended(corpus: Corpus, parts: Iterable[tuple[Tokens, Marks]]) -> Corpus:
    """Return the corpus with further training documents."""
    assert corpus.marks is not None, "the parts are documents"
    own = (corpus.train, corpus.marks[0])
    tokens, marks = map(np.concatenate, zip(own, *parts, strict=True))
    return replace(corpus, train=tokens.astype(corpus.train.dtype), marks=(marks, corpus.marks[1]))


def _common_words(tokenizer: Tokenizer) -> list[str]:
    """Tokenizers number their frequent words and word pieces first."""
    first = range(min(COMMON_TOKENS, tokenizer.vocabulary_size))
    words = (tokenizer.spelled([token]).strip() for token in first)
    return [word for word in words if word.isalpha()]


def _questions(
    tokens: Tokens, marks: Marks, tokenizer: Tokenizer, draws: random.Random
) -> Iterator[tuple[Opening, list[int]]]:
    """Yield short questions without a system message and the start of their answers, shuffled."""
    openings, starts = Openings(tokenizer), document_begins(marks).tolist()
    for start in draws.sample(starts, min(len(starts), 8 * QUESTIONS_MAX)):
        opening = openings.at(tokens, marks, start)
        if opening.words and not opening.system:
            yield opening, opening.answer_tokens(tokens, marks, opening.answer + ANSWER_TOKENS)
