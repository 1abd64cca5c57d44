"""Fill sequences with whole documents that do not see each other.

A sequence begins with a random document and goes on with those after it, until it is full. Each
token that is learned is equally likely to decide which document that is. Of a document longer than
a sequence, the part up to that token is taken; where states are remembered, the part that they are
of (remembered_text.py).
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.encoding import FIRST, LEARNED, Marks
from shoal.training.masking import NOT_ASKED
from shoal.training.tokenizer import Tokens

if TYPE_CHECKING:
    from shoal.training.remembered_text import RememberedText

# Draws for a token that is learned; where so few are learned, any will do.
DRAWS_MAX = 200
# How far to look for the next learned token.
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


class Likely(NamedTuple):
    """Several tokens that may come at some places, and the share of each; both [places, k]."""

    tokens: torch.Tensor
    shares: torch.Tensor


class Packed(NamedTuple):
    """Sequences of documents; all int64 [n, sequence]."""

    shown: torch.Tensor
    # The next token, or NOT_ASKED where it is not learned. Less than that stands for several:
    # NOT_ASKED - 1 for the first place of `likely`, and so on.
    asked: torch.Tensor
    # Of each token in its document, from 0.
    positions: torch.Tensor
    # Of each token in the text.
    places: torch.Tensor
    # Has the layers below the trained ones give what they gave before for tokens at some places.
    remembered: Callable[[torch.Tensor], AbstractContextManager[None]] | None = None
    likely: Likely | None = None

    def each(self, change: Callable[[torch.Tensor], torch.Tensor]) -> "Packed":
        """Return the same after a change of each tensor."""
        shown, asked, positions, places = map(change, self[:4])
        return self._replace(shown=shown, asked=asked, positions=positions, places=places)

    @property
    def learned(self) -> int:
        """The number of tokens to predict."""
        return int((self.asked != NOT_ASKED).sum())


def draw(marks: Marks, draws: np.random.Generator, count: int) -> npt.NDArray[np.int64]:
    """Return the places of `count` random learned tokens."""
    found = np.empty(count, np.int64)
    for row in range(count):
        for _ in range(DRAWS_MAX):
            found[row] = draws.integers(len(marks))
            if marks[found[row]] == LEARNED:
                break
    return found


def spread(marks: Marks, count: int) -> npt.NDArray[np.int64]:
    """Return the places of `count` learned tokens, evenly spread."""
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
    text: "RememberedText | None" = None,
) -> Packed:
    """Return a sequence with each wanted token. text: what is remembered of these tokens."""
    length = sequence + 1
    # What remains of the last sequence is tokens that are not learned.
    rows = np.zeros((len(wanted), length), np.int64)
    of_rows = np.full((len(wanted), length), FIRST, np.uint8)
    starts = _starts(marks, wanted, sequence) if text is None else text.starts(wanted)
    for row, start in enumerate(starts.tolist()):
        part = tokens[start : start + length]
        rows[row, : len(part)] = part
        of_rows[row, : len(part)] = marks[start : start + length]
    places = np.arange(length)
    begun = np.maximum.accumulate(np.where(of_rows & FIRST, places, 0), axis=1)
    # The first token of a document does not follow from the one before.
    asked = np.where(of_rows == LEARNED, rows, NOT_ASKED)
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
    text: "RememberedText | None" = None,
) -> Packed:
    """Return one padded sequence for each row of windows. `text` is the activation cache."""
    input_ids, labels, positions, indices = np.zeros((4, len(rows), sequence), np.int64)
    labels[:] = NOT_ASKED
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
    """Return where the documents of wanted tokens begin, or a sequence before these."""
    starts = np.maximum(0, wanted - sequence)
    for row, (earliest, place) in enumerate(zip(starts, wanted, strict=True)):
        begins = np.flatnonzero(marks[earliest : place + 1] & FIRST)
        starts[row] += begins[-1] if len(begins) else 0
    return starts
