"""The categories of a column, as all sites have agreed on them."""

from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from shoal.analysis.column import Column
from shoal.analysis.json_form import JsonForm
from shoal.analysis.query import Integers

OTHER = "(other)"


@dataclass(frozen=True)
class Levels(JsonForm):
    """The keys of the frequent categories, or none for a column of yes and no."""

    keys: tuple[int, ...] = ()
    is_binary: bool = False
    # Whether all remaining categories together form a last level.
    has_other: bool = False

    @property
    def size(self) -> int:
        """The number of levels."""
        return 2 if self.is_binary else len(self.keys) + self.has_other

    def of(self, column: Column) -> Integers:
        """Return each cell's level, or -1 if it has none."""
        if self.is_binary:
            return np.select([column.values == 0, column.values == 1], [0, 1], -1)
        places = column.places(self.keys)
        return np.where(places < self.size, places, -1)

    def reordered(self, order: list[int]) -> Self:
        """Return the levels in another order, in which the rest must remain the last."""
        return replace(self, keys=tuple(self.keys[i] for i in order if i < len(self.keys)))
