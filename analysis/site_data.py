"""What a site's answers are computed from."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from shoal.analysis.column import Column, Table
from shoal.analysis.errors import SiteError
from shoal.analysis.levels import Levels
from shoal.analysis.query import Floats, Integers, one_hot
from shoal.analysis.reading import find_column
from shoal.analysis.request import Limits, Request

# For some columns, the levels in JSON. Only the rows that have one of them are used.
Selection = dict[str, Any]
# The name of a column, its levels in JSON, and one of those levels.
Group = tuple[str, object, int]


@dataclass(eq=False)
class SiteData:
    """A site's usable rows, its policy and its place among the sites."""

    request: Request
    limits: Limits
    place: int
    sites: int
    table: Table
    held_out: Table
    # The number of rows that lack a value.
    incomplete: int
    _selected: tuple[Selection, Table] | None = field(default=None, init=False)

    def rows(self, selection: Selection) -> Table:
        """Return the selected rows; raises SiteError if the policy demands more."""
        if self._selected is None or self._selected[0] != selection:
            keep = np.ones(len(self.table), bool)
            for name, levels in selection.items():
                keep &= Levels.from_json(levels).of(self.table.columns[name]) >= 0
            if keep.sum() < self.limits.min_rows:
                raise SiteError(
                    "the table has fewer usable rows than the policy's min_rows",
                    f"the table has {keep.sum()} usable rows, but min_rows is "
                    f"{self.limits.min_rows}",
                )
            self._selected = selection, self.table.take(keep)
        return self._selected[1]

    def column(self, name: str, selection: Selection | None = None) -> Column:
        """Return a column, which the query may spell as another site does."""
        columns = (self.table if selection is None else self.rows(selection)).columns
        return columns[name if name in columns else find_column(name, columns)[0]]

    def numbers(self, name: str, selection: Selection, group: Group | None = None) -> Floats:
        """Return the values of a numeric column that are not missing, possibly in one group."""
        values = self.column(name, selection).values
        if group:
            by, levels, level = group
            values = values[Levels.from_json(levels).of(self.column(by, selection)) == level]
        return values[~np.isnan(values)]

    def permits(self, parameters: int, selection: Selection) -> bool:
        """Return whether the policy permits a model of this size."""
        return parameters <= self.limits.max_parameters_per_row * len(self.rows(selection))

    def check_parameters(self, parameters: int, selection: Selection) -> None:
        """Raise SiteError unless the policy permits a model of this size."""
        if not self.permits(parameters, selection):
            fault = "the model has more parameters than the policy's max_parameters_per_row allows"
            raise SiteError(
                fault,
                f"{fault}: {parameters} for {len(self.rows(selection))} rows, with a limit of "
                f"{self.limits.max_parameters_per_row:g} for each",
            )

    def attributed(self, value: int) -> Integers:
        """Return an answer from whose sum all sites can read this site's value."""
        return one_hot(self.place, self.sites, value)
