"""Read a site's table with the readers that training uses."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from shoal.analysis.cells import Style, column_key, read_cell
from shoal.analysis.column import Table, TableBuilder
from shoal.analysis.errors import SiteError
from shoal.analysis.request import COLUMNS_MAX
from shoal.tables.source import DOCUMENTATION
from shoal.training.data.layout import NUMBERED
from shoal.training.data.report import NoColumns, Report, Unreadable
from shoal.training.data.rows import DataFile, Rows
from shoal.training.data.source import DataSource
from shoal.training.errors import TrainingError

ROWS_MAX = 100_000_000
_BATCH_ROWS = 4096
# How R and pandas name the column of row numbers that they write.
_ROW_INDEX = re.compile(r"|Unnamed: \d+|__index_level_\d+__")


class _Part(NamedTuple):
    """A file or a sheet. `header` pairs each column's name with its key in the rows."""

    name: str
    header: list[tuple[str, str]]
    rows: Rows


def read_table(source: str, names: Sequence[str], *, with_others: bool = False) -> Table:
    """Read the named columns, and possibly all others, of a file or folder; raises SiteError."""
    try:
        return _Reader(DataSource.parse(source), names, with_others).table()
    except Unreadable as error:
        raise SiteError("the table cannot be read", f"{source}: {error}") from None
    except TrainingError as error:
        raise SiteError("the table cannot be read", str(error)) from None


def find_column(name: str, header: Iterable[str]) -> list[str]:
    """Return the columns that a name may mean: those spelled exactly so, or else similarly."""
    similar = [each for each in header if column_key(each) == column_key(name)]
    return [each for each in similar if each.strip() == name] or similar


class _Reader:
    def __init__(self, source: DataSource, names: Sequence[str], with_others: bool) -> None:
        self._source, self._names, self._with_others = source, [*dict.fromkeys(names)], with_others
        # A row is a dictionary, which hides repeated names. These are the headers as written.
        self._headers: dict[tuple[str, ...], Sequence[str]] = {}

    def table(self) -> Table:
        builder, names, count = None, self._names, 0
        for part in self._parts():
            if builder is None:
                names = [*names, *self._others(part)]
                builder = TableBuilder(names)
            keys = {name: _row_key(name, part) for name in names}
            while batch := [*islice(part.rows, _BATCH_ROWS)]:
                if (count := count + len(batch)) > ROWS_MAX:
                    raise SiteError(f"the table has more than {ROWS_MAX:,} rows")
                lines, rows = zip(*batch, strict=True)
                builder.add(lines, {name: [row.get(keys[name]) for row in rows] for name in names})
        if builder is None:
            raise SiteError("the table has no rows", f"{self._source.path} has no rows")
        return builder.table()

    def _others(self, part: _Part) -> list[str]:
        if not self._with_others:
            return []
        header = [name for name, _ in part.header if not _ROW_INDEX.fullmatch(name.strip())]
        if len(header) > COLUMNS_MAX:
            raise SiteError(f"the table has more than {COLUMNS_MAX} columns; choose some of them")
        taken = {each for name in self._names for each in find_column(name, header)}
        return [name.strip() for name in header if name not in taken]

    def _select(self, cells: Sequence[str]) -> list[str]:
        """Return the columns to read if these cells can be the header, or raise NoColumns."""
        self._headers[tuple(dict.fromkeys(cells))] = cells
        found = [each for name in self._names for each in find_column(name, cells)]
        if self._with_others and not found:
            filled = [each for each in cells if each.strip()]
            are_names = all(read_cell(each)[1] is Style.TEXT for each in filled)
            found = filled if are_names and len(filled) > max(1, len(cells) - 2) else []
        if not found or self._source.label_names:
            raise NoColumns
        return [*cells] if self._with_others else found

    def _parts(self) -> Iterator[_Part]:
        source = self._source
        is_folder = not source.is_dataset and source.path.is_dir()
        for path in [source.path] if source.is_dataset else source.files():
            file = source.open(path, self._select, Report())
            if is_folder and (DOCUMENTATION.fullmatch(path.name) or not file.is_table()):
                continue
            parts = self._tables(file)
            yield from self._sheet([*parts]) if path.is_file() and file.is_workbook() else parts

    def _tables(self, file: DataFile) -> Iterator[_Part]:
        for name, rows in file.tables():
            head = [*islice(rows, _BATCH_ROWS)]
            # The objects of a JSON file may omit their missing values.
            keys = tuple(dict.fromkeys(key for _, row in head for key in row))
            written = names = self._headers.get(keys, keys)
            if keys and (given := self._source.label_names):
                if len(given) != len(keys) or not all(map(NUMBERED.fullmatch, keys)):
                    raise Unreadable(f"?names= needs a table of {len(given)} columns and no header")
                names = given
            if keys:
                yield _Part(name, [*zip(names, written, strict=True)], chain(head, rows))

    def _sheet(self, sheets: list[_Part]) -> list[_Part]:
        """Return the sheet with the data; a workbook often also has notes or a code book."""

        def fit(sheet: _Part) -> tuple[int, int]:
            header = [name for name, _ in sheet.header]
            found = sum(bool(find_column(name, header)) for name in self._names)
            return found, len(header) * self._with_others

        fits = Counter(map(fit, sheets))
        best = [sheet for sheet in sheets if fit(sheet) == max(fits)]
        if len(best) > 1 and max(fits)[0] == len(self._names):
            fault = "several sheets of the workbook could be the table"
            names = " and ".join(sheet.name for sheet in best[:2])
            raise SiteError(fault, f"{fault}: {names}; hide or remove all but one")
        return best[:1]


def _row_key(name: str, part: _Part) -> str:
    header = [each for each, _ in part.header]
    found = find_column(name, header)
    if len(found) == 1:
        return dict(part.header)[found[0]]
    fault = f'the table has {"more than one" if found else "no"} column "{name}"'
    local = f"{part.name}: {fault}; its columns are {', '.join(header):.600}"
    if all(map(NUMBERED.fullmatch, header)):
        local = f"{part.name}: {fault} and no header; add one, or append ?names=A,B,... to the path"
    raise SiteError(fault, local)
