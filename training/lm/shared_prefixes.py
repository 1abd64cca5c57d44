"""Remove padding and repeated prefixes from a packed batch.

Conversations begin with the same system message and template tokens, which are often half of a
short one. Only the first document of a sequence keeps this prefix, and the others attend to it.
Each token keeps its position id, which defines the attention mask: a run of positions that starts
at s follows the first s tokens of its sequence.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.lm.packing import Packed

# In a sequence of this many tokens, attention takes about half as long as all other operations.
LENGTH = 512
Places = npt.NDArray[np.int64]


class _Document(NamedTuple):
    """The indices of a document's first token, its first target, and the end of its last target."""

    start: int
    learned: int
    end: int

    def __len__(self) -> int:
        return self.end - self.start


def without_repeated_prefixes(batch: Packed) -> Packed:
    """Return an equivalent batch without repeated prefixes or tokens after the last target."""
    shown = batch.shown.flatten()
    documents = sorted(_documents(batch), key=len, reverse=True)
    fewest = 1 + sum(map(len, documents)) // (2 * LENGTH)
    layouts = (_rows(shown.numpy(), documents, count) for count in range(fewest, 2 * fewest + 2))
    kept = [torch.from_numpy(row) for row in min(layouts, key=_cost)]
    length = max(map(len, kept), default=1)
    places = torch.zeros((len(kept) or 1, length), dtype=torch.long)
    fills = torch.ones_like(places)
    for number, row in enumerate(kept):
        places[number, : len(row)] = row
        places[number, len(row) :] = row[-1]
        fills[number, : len(row)] = 0
    return batch._replace(
        shown=shown[places],
        asked=batch.asked.flatten()[places].masked_fill(fills.bool(), IGNORE_INDEX),
        # The padding continues the last document of its sequence.
        positions=batch.positions.flatten()[places] + fills.cumsum(1),
        places=batch.places.flatten()[places],
    )


def _rows(input_ids: Places, documents: list[_Document], count: int) -> list[Places]:
    """Divide documents, longest first, among at most `count` sequences of similar length."""
    rows: list[list[_Document]] = [[] for _ in range(count)]
    for each in documents:
        min(rows, key=lambda row: sum(map(len, row))).append(each)
    return [_kept(input_ids, row) for row in rows if row]


def _cost(rows: list[Places]) -> int:
    """Estimate the relative time of a step, including padding and attention."""
    length = max(map(len, rows), default=0)
    return len(rows) * length * (2 * LENGTH + length)


def _documents(batch: Packed) -> list[_Document]:
    """Return the documents that have a target."""
    starts = np.flatnonzero(batch.positions.flatten().numpy() == 0)
    learned = np.flatnonzero(batch.asked.flatten().numpy() != IGNORE_INDEX)
    of_documents = np.split(learned, np.searchsorted(learned, starts[1:]))
    return [
        _Document(int(start), int(found[0]), int(found[-1]) + 1)
        for start, found in zip(starts, of_documents, strict=True)
        if len(found)
    ]


def _kept(shown: Places, documents: list[_Document]) -> Places:
    """Return the indices of the tokens that make up one sequence of these documents."""
    first, before = documents[0], 0
    kept = []
    for each in documents:
        # No target may be removed.
        most = 0 if each is first else min(len(first), each.learned - each.start)
        one, other = (shown[start : start + most] for start in (first.start, each.start))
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


def seen(positions: torch.Tensor) -> torch.Tensor:
    """Return the additive causal attention mask of each document, float32 [n, 1, length,
    length]."""
    places = torch.arange(positions.shape[1])
    begins = torch.ones_like(positions, dtype=torch.bool)
    begins[:, 1:] = positions[:, 1:] != positions[:, :-1] + 1
    starts = torch.where(begins, places, 0).cummax(1).values
    shared = positions.gather(1, starts)
    own = places >= starts[:, :, None]
    found = (own | (places < shared[:, :, None])) & (places <= places[:, None])
    return torch.zeros(found.shape).masked_fill(~found, torch.finfo(torch.float32).min)[:, None]
