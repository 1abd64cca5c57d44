"""The design matrix of a model: how the variables of a row become its columns."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.analysis.column import Table
from shoal.analysis.errors import AnalysisError
from shoal.analysis.formula import Variable
from shoal.analysis.json_form import JsonForm
from shoal.analysis.levels import Levels
from shoal.analysis.query import Floats

PARAMETERS_MAX = 500
# The matrix is built in blocks of this many values, so memory does not grow with its width.
_BLOCK_VALUES = 1 << 19


@dataclass(frozen=True)
class Factor(JsonForm):
    """A variable within a term: a number, indicators of its levels, or a linear spline."""

    variable: Variable
    levels: Levels | None = None
    names: tuple[str, ...] = ()
    # Whether the first level also has an indicator, instead of being the reference.
    is_full: bool = False
    # Each piece of a spline rises from 0 to 1 between two knots.
    knots: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        is_sorted = [*self.knots] == sorted({*self.knots}) and len(self.knots) != 1
        if len(self.names) != (self.levels.size if self.levels else 0) or not is_sorted:
            raise AnalysisError(f'the levels or knots of "{self.variable.name}" are invalid')

    @property
    def first_level(self) -> int:
        """The first level that has an indicator."""
        return 0 if self.is_full else 1

    @property
    def labels(self) -> list[str]:
        """The name of each of its columns."""
        name = self.variable.name
        if self.knots:
            return [f"{name}[up to {knot:g}]" for knot in self.knots[1:]]
        if not self.levels or (self.levels.is_binary and not self.is_full):
            return [name]
        return [f"{name}[{level}]" for level in self.names[self.first_level :]]

    def read(self, table: Table) -> Floats:
        """Return each row's number or level, and NaN if it has none."""
        column = table.columns[self.variable.name]
        if not self.levels:
            return column.values
        levels = self.levels.of(column)
        return np.where(levels < 0, np.nan, levels)

    def expand(self, values: Floats) -> NDArray[Any]:
        """Return its columns for the result of `read`."""
        if self.levels:
            return np.asarray(values[:, None] == np.arange(self.first_level, self.levels.size))
        if self.knots:
            return np.clip((values[:, None] - self.knots[:-1]) / np.diff(self.knots), 0, 1)
        return values[:, None]


@dataclass(frozen=True)
class Design(JsonForm):
    """The terms of a model, and the outcome. The matrix has no column for the intercept."""

    terms: tuple[tuple[Factor, ...], ...]
    outcome: Factor
    # For a term for the site, the names of all sites. The first is the reference.
    sites: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.width >= PARAMETERS_MAX:
            raise AnalysisError(f"a model may have at most {PARAMETERS_MAX} parameters")

    @property
    def spans(self) -> list[slice]:
        """The columns of each term. Those of the sites follow them."""
        spans, end = [], 0
        for term in self.terms:
            start, end = end, end + int(np.prod([len(factor.labels) for factor in term]))
            spans.append(slice(start, end))
        return spans

    @property
    def width(self) -> int:
        """The number of columns."""
        return (self.spans[-1].stop if self.terms else 0) + len(self.sites[1:])

    @property
    def labels(self) -> list[str]:
        """The name of each column."""
        products = (product(*(factor.labels for factor in term)) for term in self.terms)
        labels = [":".join(parts) for each in products for parts in each]
        return labels + [f"site[{name}]" for name in self.sites[1:]]

    def blocks(self, table: Table, place: int) -> Iterator[tuple[slice, Floats]]:
        """Yield the matrix of one site, block by block. A row that lacks a value is NaN."""
        values = {factor: factor.read(table) for term in self.terms for factor in term}
        spans, width = self.spans, self.width
        height = _BLOCK_VALUES // max(width, 8)
        for start in range(0, len(table), height):
            rows = slice(start, min(start + height, len(table)))
            block = np.zeros((rows.stop - start, width))
            for term, span in zip(self.terms, spans, strict=True):
                columns = np.ones((len(block), 1))
                for factor in term:
                    own = factor.expand(values[factor][rows])
                    columns = (columns[:, :, None] * own[:, None]).reshape(len(block), -1)
                block[:, span] = columns
            if self.sites and place:
                block[:, width - len(self.sites) + place] = 1
            for each in values.values():
                block[np.isnan(each[rows])] = np.nan
            yield rows, block
