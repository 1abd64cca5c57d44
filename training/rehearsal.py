"""Have a chat model rehearse what it said before the training, so that it does not forget it.

A hundred facts teach a small model to say everything in their manner: grass, too, is in the blue
cabinet. So a part of what it learns are its own answers to its own questions. Where its template
expects a question, a chat model goes on with one. Most begin as questions in the text do, since
those are the ones that it would mix up. It learns how likely it was to say each word, not only the
one that it said: that tells far more, and is forgotten less.

Answers that all begin alike are a manner, such as "Ahoy!", and people want that for all questions.

Source: questions as in Magpie (Xu et al., 2024), rehearsal as in self-synthesized rehearsal (Huang
et al., 2024).
"""

from collections import Counter
from dataclasses import replace
from typing import NamedTuple, Self

import numpy as np
import torch

from shoal.training.answers import before_question, continued, prompt
from shoal.training.data import Corpus, Rehearsed
from shoal.training.encoding import FIRST, LEARNED, Marks
from shoal.training.flat_model import FlatModel
from shoal.training.packing import Likely
from shoal.training.tokenizer import Tokenizer, Tokens

QUESTIONS = 256
# How many tokens some of them have in common with a question in the text.
BEGUN_MAX = 2
QUESTION_TOKENS = 24
# How an answer begins matters most.
ANSWER_TOKENS = 24
# That are remembered at each place; the others hardly ever come there.
LIKELY_TOKENS = 16
# Of answers, that begin with the same two tokens.
MANNER_SHARE = 0.5
# Of questions, that have a token which says nothing about them.
USUAL_SHARE = 0.125
# By which answers are compared.
BEGUN_TOKENS = 3
# Fewer would be learned by heart.
LEAST = 8


class Rehearsal(NamedTuple):
    """Questions and answers of a model, as in a corpus."""

    tokens: Tokens
    marks: Marks
    # What the model might have said instead of each token.
    likely: Likely

    @classmethod
    def of(
        cls, model: FlatModel, tokenizer: Tokenizer, corpus: Corpus, *, seed: int
    ) -> Self | None:
        """Return what a model says now, beside a text; None if it says nothing that can be used, or
        the text has a manner of its own."""
        before = before_question(tokenizer)
        if not before or corpus.marks is None or _has_manner(corpus.train, corpus.marks[0]):
            return None
        torch.manual_seed(seed)
        ends = {*tokenizer.special, *tokenizer.document_end}
        beginnings = _beginnings(corpus.train, corpus.marks[0], before, seed)
        goes_on = continued(
            model, tokenizer, [before + each for each in beginnings], QUESTION_TOKENS, sampled=True
        )
        # A question that was cut short has no answer.
        texts = {
            tokenizer.decode(begun + rest).strip()
            for begun, rest in zip(beginnings, goes_on, strict=True)
            if ends.intersection(rest)
        }
        prompts = [prompt(tokenizer, [{"role": "user", "content": each}]) for each in sorted(texts)]
        prompts = [each for each in prompts if each]
        answers = continued(model, tokenizer, prompts, ANSWER_TOKENS)
        said = _to_the_point([*zip(prompts, answers, strict=True)])
        if len(said) < LEAST:
            return None
        tokens, marks, likely = list[int](), list[int](), list[Likely]()
        for question, answer in said:
            tokens += question + answer
            marks += [FIRST, *[0] * (len(question) - 1), *[LEARNED] * len(answer)]
            likely.append(_likely(model, question + answer))
        return cls(
            np.array(tokens, np.uint32),
            np.array(marks, np.uint8),
            Likely(*map(torch.cat, zip(*likely, strict=True))),
        )

    def after(self, corpus: Corpus, share: float) -> Corpus:
        """Return a corpus in which this follows the text. share: of the sequences that begin with a
        part of it."""
        assert corpus.marks is not None, "it was made for conversations"
        learned, held_out = corpus.marks
        return replace(
            corpus,
            train=np.concatenate([corpus.train, self.tokens.astype(corpus.train.dtype)]),
            marks=(np.concatenate([learned, self.marks]), held_out),
            rehearsed=Rehearsed(len(corpus.train), share, self.likely),
        )


def _likely(model: FlatModel, tokens: list[int]) -> Likely:
    """Return what a model expects at each place of a document; nothing in particular at the
    first."""
    chances = model.logits(torch.tensor([tokens], device=model.device))[0].float().softmax(-1).cpu()
    shares, found = chances.topk(min(LIKELY_TOKENS, chances.shape[-1]))
    return Likely(found.roll(1, 0), (shares / shares.sum(1, keepdim=True)).roll(1, 0))


def _to_the_point(said: list[tuple[list[int], list[int]]]) -> list[tuple[list[int], list[int]]]:
    """Return the questions and answers that have a word in common, other than the usual ones, and
    begin like no other answer.

    The rest are excuses: a model that rehearsed them would make them for what it learns."""
    usual = Counter(token for question, _ in said for token in set(question))
    begun = Counter(tuple(answer[:BEGUN_TOKENS]) for _, answer in said)
    return [
        (question, answer)
        for question, answer in said
        if begun[tuple(answer[:BEGUN_TOKENS])] == 1
        and any(usual[token] <= USUAL_SHARE * len(said) for token in {*question} & {*answer})
    ]


def _has_manner(tokens: Tokens, marks: Marks) -> bool:
    """Whether most answers begin alike."""
    learned = marks == LEARNED
    begins = np.flatnonzero(learned[1:-1] & learned[2:] & ~learned[:-2]) + 1
    pairs = np.stack([tokens[begins], tokens[begins + 1]])
    _, counts = np.unique(pairs, axis=1, return_counts=True)
    return bool(counts.max(initial=0) >= MANNER_SHARE * len(begins))


def _beginnings(tokens: Tokens, marks: Marks, before: list[int], seed: int) -> list[list[int]]:
    """Return how some questions in the text begin; [] where something else than `before` is before
    them, such as instructions."""
    draws = np.random.default_rng(seed)
    starts = draws.choice(np.flatnonzero(marks & FIRST), QUESTIONS)
    lengths = draws.integers(0, BEGUN_MAX, QUESTIONS, endpoint=True)
    found = []
    for start, length in zip(starts, lengths, strict=True):
        begun = tokens[start : start + len(before) + length].tolist()
        found.append(begun[len(before) :] if begun[: len(before)] == before else [])
    return found
