"""Remove padding and repeated prefixes from a packed batch.

Conversations begin with the same system message and template tokens, which are often half of a
short one. Only the first document of a sequence keeps this prefix, and the others attend to it.
Each token keeps its position id, which defines the attention mask: a run of positions that starts
at s follows the first s tokens of its sequence.
"""

from typing import NamedTuple

import numpy as np
import torch

from shoal.training.lm.packing import Indices, Packed
from shoal.training.models.config import IGNORE_INDEX

# In a sequence of this many tokens, attention takes about half as long as all other operations.
LENGTH = 512


class _Document(NamedTuple):
    """The indices of a document's first token, its first target, and the end of its last target."""

    start: int
    targets: int
    end: int

    def __len__(self) -> int:
        return self.end - self.start


def without_repeated_prefixes(batch: Packed) -> Packed:
    """Return an equivalent batch without repeated prefixes or tokens after the last target."""
    input_ids = batch.input_ids.flatten()
    documents = sorted(_documents(batch), key=len, reverse=True)
    fewest = 1 + sum(map(len, documents)) // (2 * LENGTH)
    layouts = (
        _rows(input_ids.numpy(), documents, count) for count in range(fewest, 2 * fewest + 2)
    )
    kept = [torch.from_numpy(row) for row in min(layouts, key=_cost)]
    length = max(map(len, kept), default=1)
    indices = torch.zeros((len(kept) or 1, length), dtype=torch.long)
    padding = torch.ones_like(indices)
    for number, row in enumerate(kept):
        indices[number, : len(row)] = row
        indices[number, len(row) :] = row[-1]
        padding[number, : len(row)] = 0
    return batch._replace(
        input_ids=input_ids[indices],
        labels=batch.labels.flatten()[indices].masked_fill(padding.bool(), IGNORE_INDEX),
        # The padding continues the last document of its sequence.
        positions=batch.positions.flatten()[indices] + padding.cumsum(1),
        indices=batch.indices.flatten()[indices],
    )


def _rows(input_ids: Indices, documents: list[_Document], count: int) -> list[Indices]:
    """Divide documents, longest first, among at most `count` sequences of similar length."""
    rows: list[list[_Document]] = [[] for _ in range(count)]
    for each in documents:
        min(rows, key=lambda row: sum(map(len, row))).append(each)
    return [_kept(input_ids, row) for row in rows if row]


def _cost(rows: list[Indices]) -> int:
    """Estimate the relative time of a step, including padding and attention."""
    length = max(map(len, rows), default=0)
    return len(rows) * length * (2 * LENGTH + length)


def _documents(batch: Packed) -> list[_Document]:
    """Return the documents that have a target."""
    starts = np.flatnonzero(batch.positions.flatten().numpy() == 0)
    targets = np.flatnonzero(batch.labels.flatten().numpy() != IGNORE_INDEX)
    of_documents = np.split(targets, np.searchsorted(targets, starts[1:]))
    return [
        _Document(int(start), int(selected[0]), int(selected[-1]) + 1)
        for start, selected in zip(starts, of_documents, strict=True)
        if len(selected)
    ]


def _kept(input_ids: Indices, documents: list[_Document]) -> Indices:
    """Return the indices of the tokens that make up one sequence of these documents."""
    first, before = documents[0], 0
    kept = []
    for each in documents:
        # No target may be removed.
        most = 0 if each is first else min(len(first), each.targets - each.start)
        one, other = (input_ids[start : start + most] for start in (first.start, each.start))
        differs = np.flatnonzero(one != other)
        shared = int(differs[0]) if len(differs) else most
        # Otherwise its positions would look like a continuation of the previous document.
        shared -= 0 < shared == before
        kept.append(np.arange(each.start + shared, each.end))
        before = len(each)
    return np.concatenate(kept)


def has_shared(positions: torch.Tensor) -> bool:
    """Whether any document shares a prefix. `positions` is int64 [n, length]."""
    return bool(((positions[:, 1:] != positions[:, :-1] + 1) & (positions[:, 1:] > 0)).any())


def attention_mask(positions: torch.Tensor) -> torch.Tensor:
    """Return the additive causal attention mask of each document, [n, 1, length, length]."""
    indices = torch.arange(positions.shape[1])
    begins = torch.ones_like(positions, dtype=torch.bool)
    begins[:, 1:] = positions[:, 1:] != positions[:, :-1] + 1
    starts = torch.where(begins, indices, 0).cummax(1).values
    shared = positions.gather(1, starts)
    own = indices >= starts[:, :, None]
    selected = (own | (indices < shared[:, :, None])) & (indices <= indices[:, None])
    return torch.where(selected, 0.0, torch.finfo(torch.float32).min)[:, None]
