"""Training data grouped into records, the unit of privacy and of sampling.

A record is one document, or all documents that share a value in a column chosen by the operator.
Each step samples every record independently with the same probability and trains on one sequence
from it, so a record counts at most once per step regardless of its length.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.data.examples import Example
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, LEARNED
from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.privacy.secure_random import SecureRandom

Numbers = npt.NDArray[np.int64]


class Rows(NamedTuple):
    """One sequence per record. All tensors are int64 [n, length]."""

    shown: torch.Tensor
    # The next token, or IGNORE_INDEX where it is excluded from the loss.
    asked: torch.Tensor
    # The positions of the input tokens in the corpus.
    places: torch.Tensor


class Records:
    """The records of a corpus that was read with record boundaries."""

    def __init__(self, corpus: Corpus, numbers: SecureRandom) -> None:
        """Raises TrainingError if the corpus has no record boundaries."""
        if corpus.marks is None or corpus.owners is None:
            raise TrainingError(
                f"{corpus.source} is not divided into records, which differential privacy needs; "
                "use data with one record per row or file"
            )
        self._numbers = numbers
        self._tokens, self._marks = corpus.train, corpus.marks[0]
        self._remembered = corpus.remembered and corpus.remembered[0]
        starts = np.flatnonzero(self._marks & FIRST)
        assert len(starts) == len(corpus.owners), "each document has one owner"
        # Documents sorted by record, and the index at which each record starts.
        order = np.argsort(corpus.owners, kind="stable")
        self._begins = starts[order]
        self._ends = np.append(starts[1:], len(self._tokens))[order]
        owners = corpus.owners[order]
        is_first = np.append(True, owners[1:] != owners[:-1])
        self._records = np.append(np.flatnonzero(is_first), len(order))

    def __len__(self) -> int:
        return len(self._records) - 1

    def rows(self, records: Numbers, sequence: int, at_once: int) -> list[Rows]:
        """Return one sequence per record, in groups of similar length.

        `sequence` is the maximum number of input tokens; `at_once` is the group size.
        """
        parts = sorted((self._part(int(record), sequence + 1) for record in records), key=len)
        return [self._padded(parts[at : at + at_once]) for at in range(0, len(parts), at_once)]

    def _part(self, record: int, length: int) -> Numbers:
        """Return the positions of up to `length` tokens of a record.

        Its documents are taken in random order, and a long document contributes a random slice.
        """
        first, end = self._records[record : record + 2]
        chances = self._numbers.uniform(end - first + 1)
        places: list[Numbers] = []
        room = length
        for document in first + np.argsort(chances[1:]):
            begin, stop = int(self._begins[document]), int(self._ends[document])
            if self._remembered is not None:
                # Activations are cached per document, or per fixed slice of a document.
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
        """Pad the parts into one matrix.

        Each row is padded with its own first token, which is neither attended to nor used as a
        label there, so no data of another record enters the row.
        """
        lengths = np.array([*map(len, parts)])
        is_own = np.arange(max(2, lengths.max())) < lengths[:, None]
        places = np.array([each[0] for each in parts])[:, None].repeat(is_own.shape[1], 1)
        places[is_own] = np.concatenate(parts)
        tokens = self._tokens[places].astype(np.int64)
        # The first token of a document is not predicted from the previous document.
        asked = np.where(is_own & (self._marks[places] == LEARNED), tokens, IGNORE_INDEX)
        return Rows(*map(torch.from_numpy, (tokens[:, :-1], asked[:, 1:], places[:, :-1])))


def by_record(examples: Iterable[Example]) -> list[list[Example]]:
    """Group examples by record. An example without a record ID is a record by itself."""
    found = defaultdict[str | int, list[Example]](list)
    for number, each in enumerate(examples):
        found[each.record or number].append(each)
    return [*found.values()]
