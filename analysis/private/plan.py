"""The categories and ranges of a private analysis. They come from its request, never from data."""

import math
from dataclasses import dataclass

import numpy as np

from shoal.analysis.columns.levels import YES_NO
from shoal.analysis.errors import AnalysisError
from shoal.analysis.expression import (
    AMONG,
    COLUMN,
    COMPARISONS,
    MERGE,
    TEXT,
    Expression,
    columns_of,
)
from shoal.analysis.formula import Variable
from shoal.analysis.identifiers import identifier_fault, is_identifier
from shoal.analysis.request import COLUMNS_MAX, FIT, STATS, Request
from shoal.analysis.site_data import Rows
from shoal.analysis.variables import BINARY, VALUE_MAX, evaluate
from shoal.tables.dictionary import Entry, Kind
from shoal.tables.errors import TableError
from shoal.tables.table import Column, Integers, Table
from shoal.tables.toml_text import toml_line

# The most cells of one column in one group, besides a few for the ends and the missing values.
BINS_MAX = 100
# Each cell's noise takes some tens of microseconds to draw.
CELLS_MAX = 200_000


@dataclass(frozen=True)
class Domain:
    """The possible values of a variable: categories, or else a range of numbers."""

    value: Expression
    labels: tuple[str, ...] = ()
    low: float = 0.0
    high: float = 0.0
    unit: str = ""

    def cells(self, rows: Rows) -> Integers:
        """Return each row's category. A missing value comes after the last."""
        return np.nan_to_num(rows.column(self.value).values, nan=len(self.labels)).astype(np.int64)


def checked_columns(request: Request) -> dict[str, Entry]:
    """Return the columns that are read; raises AnalysisError unless the request can be private."""
    for each in request.conditions:
        empty_column(request, each)
    if request.kind == FIT:
        return {name: entry_of(request, name) for name in request.sources}
    groups = groups_of(request)
    domains = described(request) if request.kind == STATS else follow_up(request)
    cells = sum(len(each.labels) or BINS_MAX for each in domains)
    if len(domains) > COLUMNS_MAX or cells * len(groups.labels if groups else "1") > CELLS_MAX:
        raise AnalysisError("the tables have too many cells; use fewer columns or groups")
    names = [*request.sources, *columns_of(each.value for each in domains)]
    return {name: entry_of(request, name) for name in names}


def groups_of(request: Request) -> Domain | None:
    """Return what divides the rows into groups."""
    return domain_of(request, request.grouping) if request.grouping else None


def described(request: Request) -> list[Domain]:
    """Return the variables of a summary. By default, dates and identifiers are left out."""
    names = [
        name
        for name, each in request.entries.items()
        if each.kind is not Kind.DATE and not _identifies(name, each)
    ]
    names += [
        name
        for name, each in request.derived.items()
        if empty_column(request, each).kind in (Kind.CATEGORY, Kind.YES_NO)
    ]
    chosen = request.described or [request.variable(it) for it in names if it != request.by]
    return [domain_of(request, each) for each in dict.fromkeys(chosen)]


def follow_up(request: Request) -> list[Domain]:
    """Return the time and the event of survival curves. The second category is the event."""
    formula = request.parsed
    assert formula.time
    time = domain_of(request, formula.time)
    event = domain_of(request, Variable(formula.response.value, is_category=True))
    if time.labels or time.low < 0:
        raise AnalysisError(f'the time "{formula.time.name}" needs a range of numbers from 0')
    if len(event.labels) != 2:
        raise AnalysisError(
            f'the event must be yes or no, as in {formula.response.name} == "{event.labels[0]}"'
        )
    if request.time_step and time.high > BINS_MAX * request.time_step:
        raise AnalysisError(f"with epsilon, the time step must be {time.high / BINS_MAX:g} or more")
    return [time, event]


def domain_of(request: Request, variable: Variable) -> Domain:
    """Return a variable's declared values; raises AnalysisError if it has none."""
    value, name = variable.value, variable.name
    column = empty_column(request, value)
    if column.kind is Kind.YES_NO:
        return Domain(value, tuple(YES_NO))
    if column.kind is Kind.CATEGORY:
        return Domain(value, tuple(column.categories))
    if variable.is_category or column.kind is Kind.DATE or value.definition.operator != COLUMN:
        raise AnalysisError(
            f'with epsilon, "{name}" needs categories or a range that the dictionary gives; '
            "declare those, or derive categories with cut() or a comparison"
        )
    entry = entry_of(request, value.columns[0])
    low, high = entry.range or (0, 0)
    if not (-VALUE_MAX <= low < high <= VALUE_MAX and high - low > 1e6 * math.ulp(abs(high) + 1)):
        raise _undeclared(value.columns[0], type="number", range=[0, 100])
    return Domain(value, (), low, high, entry.unit)


def empty_column(request: Request, value: Expression) -> Column:
    """Evaluate an expression without rows, which gives its categories and all of its faults."""
    entries = {name: entry_of(request, name) for name in value.columns}
    columns = {name: Column(it.kind, np.zeros(0), it.categories) for name, it in entries.items()}
    table = Table(columns, np.zeros(0, np.int64))
    try:
        for part in value.parts():
            if part.operator in (AMONG, MERGE, *COMPARISONS):
                _check_categories(part, evaluate(part.operands[0], table))
        return evaluate(value, table)
    except TableError as error:
        raise AnalysisError(error.shared) from None


def _check_categories(part: Expression, source: Column) -> None:
    name = part.operands[0].name
    if part.operator == MERGE and source.kind not in (Kind.CATEGORY, Kind.YES_NO):
        raise AnalysisError(f'with epsilon, merge() needs categories, but "{name}" has numbers')
    if source.kind is Kind.CATEGORY or part.operator == MERGE:
        for each in (it for operand in part.operands[1:] for it in operand.parts()):
            if each.operator == TEXT and each.text not in (source.categories or BINARY):
                raise AnalysisError(f'the dictionary gives "{name}" no category "{each.text}"')


def entry_of(request: Request, name: str) -> Entry:
    """Return a column's entry in the dictionary; raises AnalysisError if it says too little."""
    entry = request.entry(name)
    if entry is None:
        raise _undeclared(name, type="number", range=[0, 100])
    if _identifies(name, entry):
        raise AnalysisError(identifier_fault(name))
    if entry.kind is Kind.CATEGORY and not entry.categories:
        raise _undeclared(name, type="category", categories=["A", "B"])
    return entry


def _identifies(name: str, entry: Entry) -> bool:
    return is_identifier(name, Column(entry.kind, np.zeros(0)), is_declared=True)


def _undeclared(name: str, **example: object) -> AnalysisError:
    return AnalysisError(
        f'with epsilon, the dictionary must give the range or the categories of "{name}", as in '
        f"`{toml_line(name, example)}`"
    )
