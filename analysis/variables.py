"""Compute the variables of a formula from the columns of a table."""

import math
import operator
from collections.abc import Iterable

import numpy as np

from shoal.analysis.cells import literal_key, literal_value, read_cell
from shoal.analysis.column import Column, Mask, Table
from shoal.analysis.errors import SiteError
from shoal.analysis.fixed_point import VALUE_MAX
from shoal.analysis.formula import CATEGORICAL, EQUALITIES, POWER, Variable
from shoal.analysis.query import Floats
from shoal.analysis.request import POISSON, Request

_INEQUALITIES = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def derive(table: Table, variables: Iterable[Variable]) -> Table:
    """Return a table with a column for each variable, by its name; raises SiteError."""
    return Table({each.name: _column(table, each) for each in variables}, table.lines)


def complete_rows(table: Table, request: Request) -> Table:
    """Return the formula's variables for the rows that have all of them; raises SiteError."""
    formula = request.parsed
    is_complete = np.all([each.is_present for each in table.columns.values()], axis=0)
    table = derive(table.take(is_complete), formula.variables)
    counts = formula.response if request.family == POISSON else None
    for variable in filter(None, (formula.time, counts)):
        values = numbers_of(table, variable.name)
        refuse_rows(table, variable.name, values < 0, "a negative number")
    if formula.time and (step := request.time_step):
        # Without the rounding, 0.07 / 0.01 would be above 7.
        steps = np.ceil(np.round(table.columns[formula.time.name].values / step, 9))
        table = Table(
            {**table.columns, formula.time.name: Column.of_numbers(steps * step)}, table.lines
        )
    return table


def numbers_of(table: Table, name: str) -> Floats:
    """Return a column's values; raises SiteError if it has text, unless all is yes or no."""
    column = table.columns[name]
    is_wrong = column.is_text & np.isnan(column.values)
    if not is_wrong.any() and not np.isin(column.values[column.is_present], (0, 1)).all():
        is_wrong = column.is_text
    refuse_rows(table, name, is_wrong, "text where a number is expected")
    return column.values


def refuse_rows(table: Table, name: str, rows: Mask, fault: str) -> None:
    """Raise SiteError if any of the rows is marked. Only its local message quotes the cell."""
    if rows.any():
        column, row = table.columns[name], rows.argmax()
        cell = (
            column.texts[column.codes[row]] if column.is_text[row] else f"{column.numbers[row]:g}"
        )
        shared = f'the column "{name}" has {fault}'
        raise SiteError(shared, f'{shared}, such as "{cell:.60}" on line {table.lines[row]}')


def _column(table: Table, variable: Variable) -> Column:
    name, function, argument = variable.column, variable.function, variable.argument
    column = table.columns[name]
    if function in ("", CATEGORICAL):
        return column
    if function in EQUALITIES:
        values = _equals(table, name, argument) == (function == "==")
    elif function in _INEQUALITIES:
        values = _INEQUALITIES[function](numbers_of(table, name), float(argument))
    elif function == POWER:
        values = numbers_of(table, name) ** int(argument)
        refuse_rows(table, name, np.abs(values) > VALUE_MAX, "a number that is too large")
    else:
        numbers = numbers_of(table, name)
        is_outside = numbers <= 0 if function == "log" else numbers < 0
        refuse_rows(table, name, is_outside, f"a number for which {function} is undefined")
        values = np.log(numbers) if function == "log" else np.sqrt(numbers)
    return Column.of_numbers(np.where(column.is_present, values, np.nan))


def _equals(table: Table, name: str, literal: str) -> Mask:
    column, number = table.columns[name], read_cell(literal)[0]
    meaning = literal_value(literal)
    if meaning in (0, 1) and np.isin(column.values[column.is_present], (0, 1)).all():
        return np.asarray(column.values == meaning)
    if math.isnan(number):
        return np.asarray(column.places([literal_key(literal)]) == 0)
    return np.asarray(numbers_of(table, name) == number)
