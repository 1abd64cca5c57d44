"""An auxiliary bag-of-words loss, with which a chat model relates a question to its whole answer.

With teacher forcing, only the first tokens of a memorised answer depend on the question, and those
mostly follow its form: "Yes," or "It is". The model then never learns that several questions ask
for the same fact. So the template's tokens between question and answer, whose predictions are
otherwise unused, learn to predict the answer's distinctive words.

Source: the bag-of-words loss of Zhao et al. (2017, arXiv:1703.10960), without a separate head.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

import numpy as np
import torch

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import TARGET
from shoal.training.lm.generation import after_question
from shoal.training.lm.packing import Packed, SoftLabels, document_begins
from shoal.training.lm.tokenizer import Tokenizer

# The weight of this loss, relative to that of the answer.
WEIGHT = 0.3
# Only the first tokens of the template predict words. Later ones may belong to an optional part,
# such as an empty reasoning block, without which a server would generate from them.
POSITIONS = 4
# The words of a longer answer say too little about its question.
ANSWER_TOKENS = 32
# A token that occurs in one answer only does not link different questions, so it counts less.
UNIQUE_SHARE = 0.5

Answer = tuple[int, ...]


class AnswerWords(NamedTuple):
    """The soft labels of the template's tokens in a corpus."""

    # For each training token, its row in `labels`, or -1 if it predicts no words.
    rows: torch.Tensor
    labels: SoftLabels

    def added_to(self, batch: Packed) -> Packed:
        """Return a batch of this corpus with the additional targets."""
        # Any token will do as a label, since `soften` replaces it.
        labels = batch.labels.masked_fill(self.rows[batch.indices] >= 0, 0)
        return batch._replace(labels=labels, soft_targets=self)

    def soften(self, labels: torch.Tensor, indices: torch.Tensor) -> SoftLabels:
        """Return the words for the template's tokens, and one-hot labels for the others."""
        return self.labels.in_place_of(labels, self.rows[indices])


def answer_words(corpus: Corpus, tokenizer: Tokenizer) -> AnswerWords | None:
    """Return the labels for a small corpus, or None if its template or answers allow none."""
    template = after_question(tokenizer)
    # The template's last token predicts the start of the answer.
    positions = min(POSITIONS, len(template) - 1)
    found = [*_short_answers(corpus, template)] if positions > 0 else []
    numbers = {answer: n for n, answer in enumerate(dict.fromkeys(each for _, each in found))}
    tokens = torch.zeros((len(numbers), ANSWER_TOKENS), dtype=torch.long)
    probabilities = torch.zeros(tokens.shape)
    for row, (answer, shares) in enumerate(_with_shares([*numbers], tokenizer)):
        tokens[row, : len(answer)] = torch.tensor(answer)
        probabilities[row, : len(answer)] = shares * WEIGHT * len(answer) / positions
    if not probabilities.any():
        return None
    rows = torch.full((len(corpus.train),), -1)
    for begin, answer in found:
        rows[begin : begin + positions] = numbers[answer]
    return AnswerWords(rows, SoftLabels(tokens, probabilities))


def _short_answers(corpus: Corpus, template: list[int]) -> Iterator[tuple[int, Answer]]:
    """Yield the short first answers of conversations, after the index where `template` begins."""
    assert corpus.marks is not None, "answers are in documents"
    tokens, marks = corpus.train, corpus.marks[0]
    for start, end in pairwise([*np.union1d(0, document_begins(marks)).tolist(), len(marks)]):
        first = start + int(np.argmax(marks[start:end] == TARGET))
        begin = max(start, first - len(template))
        length = sum(1 for _ in takewhile(bool, marks[first:end] == TARGET))
        if length <= ANSWER_TOKENS and tokens[begin:first].tolist() == template:
            yield begin, tuple(tokens[first : first + length].tolist())


def _with_shares(
    answers: Sequence[Answer], tokenizer: Tokenizer
) -> Iterator[tuple[Answer, torch.Tensor]]:
    """Yield each answer with the tf-idf weights of its tokens, which add up to 1 or are all 0."""
    counts = Counter(token for answer in answers for token in set(answer))
    weights = {
        token: math.log(len(answers) / count) * (UNIQUE_SHARE if count == 1 else 1)
        for token, count in counts.items()
        if any(map(str.isalnum, tokenizer.spelled([token]))) and token not in tokenizer.special
    }
    for answer in answers:
        own = torch.tensor([weights.get(token, 0.0) for token in answer])
        yield answer, torch.nn.functional.normalize(own, p=1, dim=0)
