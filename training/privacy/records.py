"""Training text by record: what privacy protects as a whole, and what a step draws.

A record is a document, or all documents with one value of a column that the operator names. A step
takes each record with the same small probability, whatever it took before, and learns one sequence
of each: so a record cannot count more than once in a step, however long it is.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.data import Corpus
from shoal.training.encoding import FIRST, LEARNED
from shoal.training.errors import TrainingError
from shoal.training.kinds.tables import Pair
from shoal.training.masking import NOT_ASKED
from shoal.training.privacy.secret_numbers import SecretNumbers

Numbers = npt.NDArray[np.int64]


class Rows(NamedTuple):
    """One sequence of each of some records; all int64 [n, length]."""

    shown: torch.Tensor
    # The next token, or NOT_ASKED where it is not learned.
    asked: torch.Tensor
    # Where the shown ones are in the text.
    places: torch.Tensor


class Records:
    """The records of a corpus that was read by record."""

    def __init__(self, corpus: Corpus, numbers: SecretNumbers) -> None:
        """Raises TrainingError if they are unknown."""
        if corpus.marks is None or corpus.owners is None:
            raise TrainingError(f"{corpus.source}: has no separate records, which privacy needs")
        self._numbers = numbers
        self._tokens, self._marks = corpus.train, corpus.marks[0]
        self._remembered = corpus.remembered and corpus.remembered[0]
        starts = np.flatnonzero(self._marks & FIRST)
        assert len(starts) == len(corpus.owners), "each document has one owner"
        # Documents in the order of their records, and where each record begins in it.
        order = np.argsort(corpus.owners, kind="stable")
        self._begins = starts[order]
        self._ends = np.append(starts[1:], len(self._tokens))[order]
        owners = corpus.owners[order]
        is_first = np.append(True, owners[1:] != owners[:-1])
        self._records = np.append(np.flatnonzero(is_first), len(order))

    def __len__(self) -> int:
        return len(self._records) - 1

    def rows(self, records: Numbers, sequence: int, at_once: int) -> list[Rows]:
        """Return a sequence of each record, in groups of similar length.

        sequence: tokens to show at most. at_once: records in a group.
        """
        parts = sorted((self._part(int(record), sequence + 1) for record in records), key=len)
        return [self._padded(parts[at : at + at_once]) for at in range(0, len(parts), at_once)]

    def _part(self, record: int, length: int) -> Numbers:
        """Return the places of up to `length` tokens of a record: its documents in random order,
        and of a longer one a random part."""
        first, end = self._records[record : record + 2]
        chances = self._numbers.uniform(end - first + 1)
        places: list[Numbers] = []
        room = length
        for document in first + np.argsort(chances[1:]):
            begin, stop = int(self._begins[document]), int(self._ends[document])
            if self._remembered is not None:
                # States are those of one document, or of a fixed part of it, by itself.
                wanted = begin + 1 + int(chances[0] * (stop - begin - 1))
                begin = int(self._remembered.starts(np.array(wanted)))
                return np.arange(begin, min(stop, begin + room))
            if not places and stop - begin > room:
                begin += int(chances[0] * (stop - begin - room + 1))
            places.append(np.arange(begin, min(stop, begin + room)))
            room -= len(places[-1])
            if not room:
                break
        return np.concatenate(places)

    def _padded(self, parts: list[Numbers]) -> Rows:
        """Return parts as one matrix. Each is filled with its own first token, which is neither
        asked nor seen there: nothing of another record gets into a row."""
        lengths = np.array([*map(len, parts)])
        is_own = np.arange(max(2, lengths.max())) < lengths[:, None]
        places = np.array([each[0] for each in parts])[:, None].repeat(is_own.shape[1], 1)
        places[is_own] = np.concatenate(parts)
        tokens = self._tokens[places].astype(np.int64)
        # The first token of a document does not follow from the one before.
        asked = np.where(is_own & (self._marks[places] == LEARNED), tokens, NOT_ASKED)
        return Rows(*map(torch.from_numpy, (tokens[:, :-1], asked[:, 1:], places[:, :-1])))


def by_record(examples: Iterable[Pair]) -> list[list[Pair]]:
    """The examples of each record; one without an owner is a record by itself."""
    found = defaultdict[str | int, list[Pair]](list)
    for number, each in enumerate(examples):
        found[each.record or number].append(each)
    return [*found.values()]
