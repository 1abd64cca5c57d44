"""DP-SGD for language models: a corpus grouped into records, the unit of privacy and sampling.

A record is one document, or all documents of one file or of one ID (data/records.py).
Each step samples every record independently with the same probability and trains on one sequence
from it, so a record counts at most once per step regardless of its length.
"""

from collections.abc import Iterator
from contextlib import nullcontext
from typing import NamedTuple

import numpy as np
import torch

from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.output_loss import cross_entropy
from shoal.training.models.config import IGNORE_INDEX
from shoal.training.models.inspection import output_layer, watching
from shoal.training.privacy.record_gradients import STATES, Numbers, RecordGradients, Tensors
from shoal.training.privacy.secure_random import SecureRandom

# The most tokens of the records that are computed together.
GROUP_TOKENS = 4096


class Rows(NamedTuple):
    """One sequence per record. All tensors are int64 [n, length]."""

    input_ids: torch.Tensor
    # The next token, or IGNORE_INDEX where it is excluded from the loss.
    labels: torch.Tensor
    # The positions of the input tokens in the corpus.
    indices: torch.Tensor


def count_records(corpus: Corpus) -> int:
    """Return the number of records that are trained on."""
    return 0 if corpus.owners is None else len(np.unique(corpus.owners))


class Records:
    """The records of a corpus that was read with record boundaries."""

    def __init__(self, corpus: Corpus, random: SecureRandom) -> None:
        """Raises TrainingError if the corpus has no record boundaries."""
        if corpus.marks is None or corpus.owners is None:
            raise TrainingError(
                f"{corpus.source} is not divided into records, which differential privacy needs; "
                "use data with one record per row or file"
            )
        self._random = random
        self._tokens, self._marks = corpus.train, corpus.marks[0]
        self._windows = corpus.windows and corpus.windows[0]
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
        draws = self._random.uniform(end - first + 1)
        indices: list[Numbers] = []
        free = length
        for document in first + np.argsort(draws[1:]):
            begin, stop = int(self._begins[document]), int(self._ends[document])
            if self._windows is not None:
                # Activations are cached per document, or per fixed slice of a document.
                target = begin + 1 + int(draws[0] * (stop - begin - 1))
                begin = int(self._windows.starts(np.array(target)))
                return np.arange(begin, min(stop, begin + free))
            if not indices and stop - begin > free:
                begin += int(draws[0] * (stop - begin - free + 1))
            indices.append(np.arange(begin, min(stop, begin + free)))
            free -= len(indices[-1])
            if not free:
                break
        return np.concatenate(indices)

    def _padded(self, parts: list[Numbers]) -> Rows:
        """Pad the parts into one matrix.

        Each row is padded with its own first token, which is neither attended to nor used as a
        label there, so no data of another record enters the row.
        """
        lengths = np.array([*map(len, parts)])
        is_own = np.arange(lengths.max(initial=2)) < lengths[:, None]
        indices = np.array([each[0] for each in parts])[:, None].repeat(is_own.shape[1], 1)
        indices[is_own] = np.concatenate(parts)
        tokens = self._tokens[indices].astype(np.int64)
        # The first token of a document is not predicted from the previous document.
        labels = np.where(is_own & (self._marks[indices] == TARGET), tokens, IGNORE_INDEX)
        return Rows(*map(torch.from_numpy, (tokens[:, :-1], labels[:, 1:], indices[:, :-1])))


class TextGradients(RecordGradients):
    """For a causal language model: the loss of a record is the mean over its tokens."""

    _model: LanguageModel

    def __init__(
        self, model: LanguageModel, corpus: Corpus, clip: float, sequence: int, at_once: int = 0
    ) -> None:
        super().__init__(model, clip, at_once, GROUP_TOKENS // sequence)
        self.records, self.record_tokens = Records(corpus, self._random), sequence
        self.count = len(self.records)
        self._windows = corpus.windows and corpus.windows[0]
        self._activations = model.activations if self._windows else None

    def groups(self, records: Numbers) -> Iterator[Tensors]:
        return map(self.group, self.records.rows(records, self.record_tokens, self.at_once))

    def group(self, rows: Rows) -> Tensors:
        """Build a group from rows. The output layer runs only at positions that have a label."""
        ignored = rows.labels == IGNORE_INDEX
        where = ignored.argsort(dim=1, stable=True)[:, : max(1, int((~ignored).sum(1).max()))]
        group = {
            "input_ids": rows.input_ids,
            "where": where,
            "labels": rows.labels.gather(1, where),
        }
        if self._activations is not None and self._windows is not None:
            group[STATES] = self._activations.of(self._windows, rows.indices)
        return group

    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        labels, teacher = record["labels"], self._model.teacher
        logits, features = self._at_targets(values, record)
        total = cross_entropy(logits.float(), labels)
        if teacher is not None and features:
            with torch.no_grad():
                expected, initial = self._at_targets(self._initial, record)
            total = total + teacher.pull(features[0], initial[0], expected.argmax(-1) == labels)
        return total / (labels != IGNORE_INDEX).sum().clamp(min=1)

    def _at_targets(
        self, values: Tensors, record: Tensors
    ) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return the logits, and the inputs of the output layer if the model exposes it."""
        model, cached = self._model, self._activations
        inputs = {"input_ids": record["input_ids"][None], **model.no_cache}
        if model.selects_logits:
            inputs["logits_to_keep"] = record["where"]
        with (
            cached.cache.replaying(record[STATES][None]) if cached else nullcontext(),
            watching(output_layer(model.module)) as features,
        ):
            logits = self._output(values, **inputs).logits
        where = slice(None) if model.selects_logits else record["where"]
        return logits[0][where], [each[0][where] for each in features]
