"""Read examples as pairs of an input and a target.

They come from two columns of a table, from folders named after their labels, or from audio files
with a transcript next to each.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from shoal.training.data import office
from shoal.training.data.column_names import COMPLETION, LABEL, PROMPT, TEXT, plain
from shoal.training.data.documents import FileDocuments, files_below, is_dataset, options_of
from shoal.training.data.file_reader import JSON_LINES, PARQUET, TABLES, suffix_of
from shoal.training.data.report import Report
from shoal.training.data.rows import (
    HEAD_ROWS,
    NoColumns,
    Row,
    Unreadable,
    csv_rows,
    dataset_rows,
    json_rows,
    parquet_rows,
)
from shoal.training.data.text_encoding import explained, open_text
from shoal.training.errors import TrainingError

CONLL = (".conll", ".iob", ".iob2", ".bio")
WITH_ROWS = (*TABLES, *JSON_LINES, ".json", PARQUET, *office.WORKBOOKS, *CONLL)
Numbered = Iterator[tuple[int, Row]]


class Example(NamedTuple):
    """An example and its location. `record` is its privacy record; "" means a record by itself."""

    inputs: Any
    target: Any
    file: Path
    row: int = 0
    record: str = ""


class Columns(NamedTuple):
    """The default names of the input and target columns, in order of preference.

    `media` lists the extensions of the files that the input column refers to; it is empty for text.
    """

    inputs: Sequence[str]
    target: Sequence[str]
    media: Sequence[str] = ()


@dataclass(slots=True)
class ExampleReader:
    """The pairs of a data source (syntax in documents.py). All methods may raise TrainingError."""

    source: str
    columns: Columns
    report: Report = field(default_factory=Report)

    def __iter__(self) -> Iterator[Example]:
        tables, media = self.files()
        if not tables and not media:
            raise TrainingError(
                f"{self.source} contains no table and no media files that this task can read"
            )
        for path in tables:
            try:
                for rows in self._sheets(path):
                    yield from self._pairs(path, rows)
            except Unreadable as error:
                self.report.left_out[str(path)] = str(error)
        if not self.report.files:
            yield from map(self._of_file, media)

    def are_named(self) -> bool:
        """Return whether a table has a column whose name identifies it as the target."""
        for path in self.files()[0][:HEAD_ROWS]:
            try:
                for rows in self._sheets(path):
                    names = [name for _, row in islice(rows, 1) for name in row]
                    if len(names) > 1 and self._named(names)[1]:
                        return True
            except Unreadable:
                continue
        return False

    def files(self) -> tuple[list[Path], list[Path]]:
        """Return the tables, and the image or audio files."""
        where = FileDocuments.of(self.source)
        if where.is_shared:
            raise TrainingError(
                f"{self.source}: split=members is only supported for language models; give each "
                "member its own data"
            )
        if not where.path.exists():
            raise TrainingError(f"{where.path} does not exist; set the data to a table or a folder")
        if not where.path.is_dir() or is_dataset(where.path):
            return [where.path], []
        files = [*filter(where.matches, files_below(where.path))]
        tables = [each for each in files if suffix_of(each) in WITH_ROWS]
        return tables, [each for each in files if each.suffix.lower() in self.columns.media]

    def rows(self, table: Path) -> Iterator[Row]:
        """Yield the rows of one of the tables, with all their columns."""
        try:
            yield from (row for sheet in self._sheets(table) for _, row in sheet)
        except Unreadable as error:
            raise TrainingError(f"{table}: {error}") from None

    def _sheets(self, path: Path) -> Iterator[Numbered]:
        if path.is_dir():
            yield dataset_rows(path, list, with_names=True)
            return
        suffix = suffix_of(path)
        with explained(path), path.open("rb") as file:
            if file.read(len(office.ARCHIVE)) in (office.ARCHIVE, office.OLDER):
                yield from (rows for _, rows in office.workbook_rows(path, self._choose))
            elif suffix == PARQUET:
                yield parquet_rows(path, list, with_names=True)
            else:
                with open_text(file, FileDocuments.of(self.source).encoding) as text:
                    yield self._text_rows(path, text)

    def _text_rows(self, path: Path, text: TextIO) -> Numbered:
        with explained(path):
            if suffix_of(path) in CONLL:
                yield from _conll_rows(text)
            elif suffix_of(path) in (*JSON_LINES, ".json"):
                yield from json_rows(path, text)
            else:
                yield from csv_rows(path, text, self._choose)

    def _named(self, names: Sequence[str]) -> tuple[str, str]:
        """Return the input and target columns, as specified or by default name; "" if not found."""
        options, here = options_of(self.source), {plain(name): name for name in reversed(names)}

        def column(said: str | None, usual: Sequence[str], taken: str = "") -> str:
            sought = [plain(said)] if said else [name + end for name in usual for end in ("", "s")]
            found = next((here[name] for name in sought if here.get(name, taken) != taken), "")
            if said and not found:
                raise NoColumns(f'there is no column "{said}"; the columns are {_listed(names)}')
            return found

        given = column(options.get(TEXT) or options.get(PROMPT), self.columns.inputs)
        return given, column(
            options.get(LABEL) or options.get(COMPLETION), self.columns.target, given
        )

    def _choose(self, names: Sequence[str]) -> list[str]:
        if found := [*filter(None, self._named(names))]:
            return found
        raise NoColumns

    def _pairs(self, path: Path, rows: Numbered) -> Iterator[Example]:
        rows = ((number, _flat(row)) for number, row in rows)
        first = [*islice(rows, HEAD_ROWS)]
        if not first:
            raise Unreadable("the table has no rows")
        record = FileDocuments.of(self.source).record
        names = [*dict.fromkeys(name for _, row in first for name in row)]
        if record and record not in names:
            raise TrainingError(
                f'{path} has no column "{record}"; the columns are {_listed(names)}'
            )
        given, wanted = named = self._named(names)
        others = [
            name for name in names if plain(name) not in ("", "id", *map(plain, (*named, record)))
        ]
        if wanted and not given and others:
            given = max(others, key=lambda name: sum(len(str(row.get(name))) for _, row in first))
        elif len(others) == named.count(""):
            given, wanted = (name or others.pop(0) for name in named)
        how = "append ?text=NAME&label=NAME to the data path"
        if not given or not wanted:
            raise NoColumns(
                f"cannot tell which of the columns {_listed(names)} are the input and the target; "
                f"{how}"
            )
        if (given, wanted) != named:
            self.report.notes[str(path)] = (
                f'using "{given}" as the input and "{wanted}" as the target; to change this, {how}'
            )
        self.report.files += 1
        for number, row in chain(first, rows):
            value = _medium(row.get(given), path) if self.columns.media else row.get(given)
            yield Example(
                value, row.get(wanted), path, number, f"={row.get(record)}" if record else ""
            )

    def _of_file(self, path: Path) -> Example:
        """Pair a media file with its folder's name if the task has labels, else its transcript."""
        if LABEL in self.columns.target:
            is_sorted = path.parent != FileDocuments.of(self.source).path
            return Example(path, path.parent.name if is_sorted else None, path)
        if not (beside := path.with_suffix(".txt")).is_file():
            return Example(path, None, path)
        with explained(beside), beside.open("rb") as file, open_text(file, None) as text:
            return Example(path, text.read(), path)


def _listed(names: Sequence[str]) -> str:
    return json.dumps(list(names[:8]), ensure_ascii=False)[1:-1][:200]


def _flat(row: Row) -> Row:
    """Translation datasets nest both languages in one column."""
    return inner if isinstance(inner := row.get("translation"), dict) else row


def _medium(value: Any, table: Path) -> Path | bytes | None:
    """Resolve a cell that holds a file path, or a file embedded by `datasets`."""
    if isinstance(value, dict):
        value = value.get("bytes") or value.get("path")
    if isinstance(value, str) and value.strip():
        return table.parent / value.strip().replace("\\", "/")
    return value if isinstance(value, bytes) else None


def _conll_rows(text: TextIO) -> Numbered:
    """Read CoNLL: one word and its tag per line, and a blank line after each sentence."""
    lines = enumerate(map(str.split, text), start=1)
    for is_filled, group in groupby(lines, key=lambda line: bool(line[1])):
        numbers, fields = zip(*group, strict=True)
        if is_filled and fields[0][0] != "-DOCSTART-":
            yield numbers[0], {"tokens": [f[0] for f in fields], "tags": [f[-1] for f in fields]}
