"""A fitted model, which predicts for new rows."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from shoal.analysis.column import Table, TableBuilder
from shoal.analysis.design import Design
from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.formula import Variable
from shoal.analysis.glm import mean_of
from shoal.analysis.json_form import JsonForm
from shoal.analysis.query import Floats
from shoal.analysis.reading import find_column, read_table
from shoal.analysis.request import BINOMIAL, COX, MODELS
from shoal.analysis.variables import derive, numbers_of


@dataclass(frozen=True)
class Model(JsonForm):
    """A regression model, with coefficients in the units of the data."""

    family: str
    design: Design
    offset: Variable | None
    # In a Cox model, this gives the average row a relative hazard of 1.
    intercept: float
    coefficients: tuple[float, ...]
    # The mean of the sites' coefficients over the rows, which applies to rows of no known site.
    average_site: float = 0.0

    def __post_init__(self) -> None:
        if self.family not in MODELS or len(self.coefficients) != self.design.width:
            raise AnalysisError("the model's family or coefficients do not match its terms")

    @property
    def variables(self) -> list[Variable]:
        """The variables that a prediction needs."""
        used = (factor.variable for term in self.design.terms for factor in term)
        return [*dict.fromkeys([*used, *filter(None, [self.offset])])]

    @property
    def columns(self) -> list[str]:
        """The columns that a prediction needs."""
        return [*dict.fromkeys(variable.column for variable in self.variables)]

    @property
    def output(self) -> str:
        """What `predict` returns."""
        return {BINOMIAL: "probability", COX: "relative_hazard"}.get(self.family, "mean")

    def predict(self, rows: Any, *, site: str | None = None) -> Floats:
        """Return each row's probability, mean or relative hazard; raises AnalysisError.

        The result is NaN for a row with a missing value or an unknown category.

        Args:
            rows: A data frame, a list of dictionaries, or the path of a table.
            site: For a model with a term for the site, its name. The default is the average site.
        """
        if site is not None and site not in self.design.sites:
            raise AnalysisError(f'the model has no term for the site "{site:.60}"')
        try:
            table = derive(self._table(rows), self.variables)
            self.check(table)
        except SiteError as error:
            raise AnalysisError(error.local) from None
        place = None if site is None else self.design.sites.index(site)
        return mean_of(self.family, self.linear_predictor(table, place))

    def check(self, table: Table) -> None:
        """Raise SiteError if a variable has text where the model needs numbers."""
        for factor in (factor for term in self.design.terms for factor in term):
            if not factor.levels:
                numbers_of(table, factor.variable.name)

    def linear_predictor(self, table: Table, place: int | None) -> Floats:
        """Return the linear predictor for a table of the variables, at one site or on average."""
        linear = np.full(len(table), self.intercept + (self.average_site if place is None else 0))
        for rows, block in self.design.blocks(table, place or 0):
            linear[rows] += block @ self.coefficients
        return linear + table.columns[self.offset.name].values if self.offset else linear

    def _table(self, rows: Any) -> Table:
        if isinstance(rows, str | os.PathLike):
            return read_table(os.fspath(rows), self.columns, with_others=not self.columns)
        records: list[Mapping[Any, Any]] = (
            rows.to_dict("records") if hasattr(rows, "to_dict") else [*rows]
        )
        header = [*dict.fromkeys(str(name) for record in records for name in record)]
        cells: dict[str, Iterable[Any]] = {}
        for name in self.columns:
            if len(found := find_column(name, header)) != 1 and records:
                raise AnalysisError(f'the rows must have exactly one column "{name}"')
            cells[name] = [record.get(found[0]) for record in records]
        builder = TableBuilder(cells)
        builder.add(range(1, len(records) + 1), cells)
        return builder.table()
