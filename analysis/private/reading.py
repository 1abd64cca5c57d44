"""Read a table for a private analysis, so that no person changes another row or causes a fault."""

from dataclasses import replace

import numpy as np

from shoal.analysis.errors import AnalysisError
from shoal.analysis.identifiers import identifier_fault
from shoal.analysis.private.design import design_of
from shoal.analysis.private.plan import checked_columns
from shoal.analysis.request import COX, FIT, POISSON, STATS, SURVIVAL, Request
from shoal.analysis.site_data import Rows
from shoal.tables.dictionary import Entry, Kind
from shoal.tables.errors import TableError
from shoal.tables.read import read_table, record_column
from shoal.tables.table import Table

UNFIT = "the file is not a table with the columns that the analysis needs; its site can see why"


def private_rows(source: str, request: Request) -> Rows:
    """Return each person's first row in the cohort; raises TableError."""
    table, record = _read(source, request, is_forgiving=True), record_column(source)
    whole = Rows(table, np.arange(len(table)), is_strict=False)
    is_used = np.ones(len(table), bool)
    for each in request.conditions:
        is_used &= whole.column(each).values == 1
    if request.kind != STATS:
        for variable in request.variables:
            is_used &= ~np.isnan(whole.column(variable.value).values)
    if request.family in (POISSON, COX):
        formula = request.parsed
        is_used &= whole.numbers((formula.time or formula.response).value) >= 0
    if record:
        people = table.columns[record].values
        # Rows without a person are left out, since they may be anyone's.
        places = np.flatnonzero(is_used & ~np.isnan(people))
        is_used = np.isin(whole.places, places[np.unique(people[places], return_index=True)[1]])
    columns = {name: each for name, each in table.columns.items() if name != record}
    return Rows(replace(table, columns=columns), whole.places, is_strict=False).take(is_used)


def notes_for_operator(source: str, request: Request) -> list[str]:
    """Return what only the site itself may learn about its table; raises TableError."""
    used = len(private_rows(source, request))
    notes = [
        f"the table has the columns that the analysis needs, and {used:,} records in its cohort"
    ]
    try:
        if (record := record_column(source)) and (
            unowned := np.isnan(_read(source, request, is_forgiving=True).columns[record].values)
        ).any():
            notes.append(f"{unowned.sum():,} rows have no {record}, and are left out")
        _read(source, request, is_forgiving=False)
    except TableError as error:
        notes += [error.local, "no other site is told; a cell that does not fit counts as missing"]
    return notes


def _read(source: str, request: Request, *, is_forgiving: bool) -> Table:
    record, entries = record_column(source), _entries(request)
    if not record and any(each.kind is Kind.IDENTIFIER for each in request.entries.values()):
        # The proposer must not choose who a person is, or the site's unit would lose its guarantee.
        raise TableError(
            "the dictionary has an identifier, but the dataset names no column for the person; its "
            "site can add one with `shoal dataset add --record COLUMN`"
        )
    names = [*entries, *filter(None, [record])]
    try:
        table = read_table(source, names, entries, is_forgiving=is_forgiving)
    except TableError as error:
        raise TableError(UNFIT, error.local) from None
    for name in entries:
        if table.columns[name].kind is Kind.IDENTIFIER:
            raise TableError(identifier_fault(name))
    return table


def _entries(request: Request) -> dict[str, Entry]:
    try:
        entries = checked_columns(request)
        if request.kind == FIT:
            design_of(request)
    except AnalysisError as error:
        raise TableError(str(error)) from None
    if not entries:
        raise TableError("the dictionary has no number or category to describe")
    if request.kind == SURVIVAL and request.parsed.time:
        # Someone who is followed beyond the range is at risk throughout, and not missing.
        (name,) = request.parsed.time.value.columns
        low, _ = entries[name].range or (0, 0)
        entries[name] = replace(entries[name], range=(low, np.finfo(float).max))
    return entries
