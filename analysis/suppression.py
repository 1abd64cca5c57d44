"""Hide small counts, so that they also cannot be recomputed from the totals of a table."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from shoal.analysis.column import Mask
from shoal.analysis.json_form import JsonForm
from shoal.analysis.query import Integers


@dataclass(frozen=True)
class Bin(JsonForm):
    """The number of values from `lower` up to, but without, `upper`. None is an open end."""

    lower: float | None
    upper: float | None
    count: int


def hidden_cells(counts: Integers, least: int) -> Mask:
    """Mark the counts from 1 to `least - 1`, and others until no row or column has just one."""
    hidden = (counts > 0) & (counts < least)
    while True:
        before = hidden.sum()
        for line, marks in (
            *zip(counts, hidden, strict=True),
            *zip(counts.T, hidden.T, strict=True),
        ):
            others = np.flatnonzero(~marks & (line > 0))
            if marks.sum() == 1 and len(others):
                marks[others[line[others].argmin()]] = True
        if hidden.sum() == before:
            return hidden


def merged_bins(bins: Sequence[Bin], least: int) -> tuple[Bin, ...]:
    """Merge bins with small counts into their neighbours, and drop empty ones.

    An outer edge is left open unless its own bin is large enough, since it locates an extreme.
    """
    filled = [each for each in bins if each.count]
    merged: list[Bin] = []
    for index, each in enumerate(filled):
        is_rest_small = sum(later.count for later in filled[index:]) < least
        if merged and (merged[-1].count < least or is_rest_small):
            merged[-1] = Bin(merged[-1].lower, each.upper, merged[-1].count + each.count)
        else:
            merged.append(each)
    if filled[0].count < least:
        merged[0] = Bin(None, merged[0].upper, merged[0].count)
    if filled[-1].count < least:
        merged[-1] = Bin(merged[-1].lower, None, merged[-1].count)
    return tuple(merged)
