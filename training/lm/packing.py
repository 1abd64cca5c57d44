"""Pack documents into sequences, with position ids that keep their attention separate.

`packed_windows` packs given windows (shuffled_epochs.py). `packed` samples with replacement: a
uniformly random target token selects a document, and the following documents fill the sequence. If
the document is longer than a sequence, the window that ends with that token is used, or with an
activation cache the cached window that contains it (remembered_text.py).
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.lm.encoding import FIRST, LEARNED, Marks
from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.lm.tokenizer import Tokens

if TYPE_CHECKING:
    from shoal.training.lm.corpus_activations import CorpusActivations

# Attempts to draw a target token. If they all fail, the last token drawn is used.
DRAWS_MAX = 200
# How far to search for the next target token.
SEARCH_TOKENS = 1 << 16
# Marks that are scanned at a time, since they may be in a large file.
BLOCK_TOKENS = 1 << 24


class Window(NamedTuple):
    """A range of input tokens within one document."""

    begin: int
    end: int

    @property
    def length(self) -> int:
        """The number of tokens."""
        return self.end - self.begin


class SoftLabels(NamedTuple):
    """Soft labels: the top k tokens at each position and their probabilities, both [n, k]."""

    tokens: torch.Tensor
    shares: torch.Tensor


class Packed(NamedTuple):
    """A packed batch. `shown` has the input ids. All tensors are int64 [n, sequence]."""

    shown: torch.Tensor
    # The labels: the next token, or IGNORE_INDEX where there is no loss. Lower values refer to soft
    # labels, starting with IGNORE_INDEX - 1 for the first row of `likely`.
    asked: torch.Tensor
    # The position of each token in its document, from 0.
    positions: torch.Tensor
    # The index of each token in the corpus.
    places: torch.Tensor
    # Makes the frozen lower layers return their cached activations for the given indices.
    remembered: Callable[[torch.Tensor], AbstractContextManager[None]] | None = None
    likely: SoftLabels | None = None

    def each(self, change: Callable[[torch.Tensor], torch.Tensor]) -> "Packed":
        """Return the batch with a function applied to each tensor."""
        shown, asked, positions, places = map(change, self[:4])
        return self._replace(shown=shown, asked=asked, positions=positions, places=places)

    @property
    def learned(self) -> int:
        """The number of tokens to predict."""
        return int((self.asked != IGNORE_INDEX).sum())


def draw(marks: Marks, draws: np.random.Generator, count: int) -> npt.NDArray[np.int64]:
    """Return the indices of `count` random target tokens."""
    found = np.empty(count, np.int64)
    for row in range(count):
        for _ in range(DRAWS_MAX):
            found[row] = draws.integers(len(marks))
            if marks[found[row]] == LEARNED:
                break
    return found


def spread(marks: Marks, count: int) -> npt.NDArray[np.int64]:
    """Return the indices of `count` evenly spaced target tokens."""
    found = np.linspace(0, len(marks) - 1, count).astype(np.int64)
    for row, place in enumerate(found):
        near = np.flatnonzero(marks[place : place + SEARCH_TOKENS] == LEARNED)
        found[row] = place + near[0] if len(near) else place
    return found


def packed(
    tokens: Tokens,
    marks: Marks,
    wanted: npt.NDArray[np.int64],
    sequence: int,
    text: "CorpusActivations | None" = None,
) -> Packed:
    """Return one sequence for each index in `wanted`. `text` is the activation cache."""
    length = sequence + 1
    # A sequence that reaches the end of the corpus is padded with tokens that have no loss.
    rows = np.zeros((len(wanted), length), np.int64)
    of_rows = np.full((len(wanted), length), FIRST, np.uint8)
    starts = _starts(marks, wanted, sequence) if text is None else text.starts(wanted)
    for row, start in enumerate(starts.tolist()):
        part = tokens[start : start + length]
        rows[row, : len(part)] = part
        of_rows[row, : len(part)] = marks[start : start + length]
    places = np.arange(length)
    begun = np.maximum.accumulate(np.where(of_rows & FIRST, places, 0), axis=1)
    # The first token of a document is not predicted from the previous document.
    asked = np.where(of_rows == LEARNED, rows, IGNORE_INDEX)
    return Packed(
        torch.from_numpy(rows[:, :-1]),
        torch.from_numpy(asked[:, 1:]),
        torch.from_numpy((places - begun)[:, :-1]),
        torch.from_numpy(starts[:, None] + places[:-1]),
        None if text is None else text.giving,
    )


def document_begins(marks: Marks) -> npt.NDArray[np.int64]:
    """Return the index of the first token of each document."""
    blocks = range(0, len(marks), BLOCK_TOKENS)
    found = [at + np.flatnonzero(marks[at : at + BLOCK_TOKENS] & FIRST) for at in blocks]
    return np.concatenate(found)


def split_into_windows(
    marks: Marks, sequence: int
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Split each document into windows of at most `sequence` tokens; return their begins and
    ends."""
    documents = np.union1d(0, document_begins(marks))
    windows = -(-np.diff(documents, append=len(marks)) // sequence)
    before = np.repeat(np.cumsum(windows) - windows, windows)
    begins = np.repeat(documents, windows) + sequence * (np.arange(len(before)) - before)
    return begins, np.append(begins[1:], len(marks))


def packed_windows(
    tokens: Tokens,
    marks: Marks,
    rows: Sequence[Sequence[Window]],
    sequence: int,
    text: "CorpusActivations | None" = None,
) -> Packed:
    """Return one padded sequence for each row of windows. `text` is the activation cache."""
    input_ids, labels, positions, indices = np.zeros((4, len(rows), sequence), np.int64)
    labels[:] = IGNORE_INDEX
    for row, windows in enumerate(rows):
        at = 0
        for begin, end in windows:
            # The padding continues the last window, so it needs no attention mask of its own.
            positions[row, at:] = np.arange(sequence - at)
            indices[row, at:] = np.minimum(np.arange(begin, begin + sequence - at), end - 1)
            input_ids[row, at : at + end - begin] = tokens[begin:end]
            targets = np.flatnonzero(marks[begin + 1 : end + 1] == LEARNED)
            labels[row, at + targets] = tokens[begin + 1 + targets]
            at += end - begin
    return Packed(
        torch.from_numpy(input_ids),
        torch.from_numpy(labels),
        torch.from_numpy(positions),
        torch.from_numpy(indices),
        None if text is None else text.giving,
    )


def _starts(marks: Marks, wanted: npt.NDArray[np.int64], sequence: int) -> npt.NDArray[np.int64]:
    """Return the start of each token's document, at most one sequence before the token."""
    starts = np.maximum(0, wanted - sequence)
    for row, (earliest, place) in enumerate(zip(starts, wanted, strict=True)):
        begins = np.flatnonzero(marks[earliest : place + 1] & FIRST)
        starts[row] += begins[-1] if len(begins) else 0
    return starts
