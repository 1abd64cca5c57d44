"""Read examples as pairs of an input and a target.

They come from two columns of a table, from folders named after their labels, or from audio files
with a transcript next to each.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from shoal.training.data.column_names import LABEL
from shoal.training.data.columns import ExampleColumns, cell, find_column
from shoal.training.data.report import NoColumns, Report, Unreadable
from shoal.training.data.rows import FORMATS, HEAD_ROWS, DataFile, Rows, suffix_of
from shoal.training.data.source import DataSource
from shoal.training.errors import TrainingError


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


class ExampleReader:
    """The examples of a data source (source.py). All methods may raise TrainingError."""

    def __init__(self, source: str, columns: Columns) -> None:
        self.source = source
        self.report = Report()
        self._source = parsed = DataSource.parse(source)
        self._media = columns.media
        self._columns = ExampleColumns(parsed.columns, parsed.label, columns.inputs, columns.target)

    def __iter__(self) -> Iterator[Example]:
        tables, media = self.files()
        if not tables and not media:
            raise TrainingError(
                f"{self.source} contains no table and no media files that this task can read"
            )
        for file in tables:
            try:
                yield from file.convert(partial(self._table, file.path), self.report)
            except Unreadable as error:
                self.report.left_out[str(file.path)] = str(error)
        if not self.report.files:
            yield from map(self._media_example, media)

    def are_named(self) -> bool:
        """Return whether a table has a column whose name identifies it as the target."""
        for file in self.files()[0][:HEAD_ROWS]:
            with suppress(Unreadable):
                for _, rows in file.tables():
                    names = [name for _, row in islice(rows, 1) for name in row]
                    if len(names) > 1 and self._columns.by_name(names)[1]:
                        return True
        return False

    def files(self) -> tuple[list[DataFile], list[Path]]:
        """Return the tables, and the image or audio files."""
        source = self._source
        if source.is_shared:
            raise TrainingError(
                f"{self.source}: split=members is only supported for language models; give each "
                "member its own data"
            )
        files = [source.path] if source.is_dataset else source.files()
        tables = [
            DataFile(path, self._columns.select, source.encoding, labelled=True)
            for path in files
            if path == source.path or suffix_of(path) in FORMATS
        ]
        media = [path for path in files if path.suffix.lower() in self._media]
        return tables, [] if files == [source.path] else media

    def _table(self, path: Path, name: str, rows: Rows) -> Iterator[Example]:
        # Translation datasets nest both languages in one column.
        rows = (
            (number, inner if isinstance(inner := row.get("translation"), dict) else row)
            for number, row in rows
        )
        head = [*islice(rows, HEAD_ROWS)]
        if not head:
            raise Unreadable("the table has no rows")
        first, record = [row for _, row in head], self._source.record
        try:
            record = record and find_column(record, tuple(dict.fromkeys(chain(*first))))
        except NoColumns as error:
            raise TrainingError(f"{path}: {error}") from None
        inputs, target, note = self._columns.detect(first, record)
        if note:
            self.report.notes[name] = note
        self.report.files += 1
        for number, row in chain(head, rows):
            value = resolve_media(cell(row, inputs), path) if self._media else cell(row, inputs)
            yield Example(
                value, cell(row, target), path, number, record and f"={cell(row, record)}"
            )

    def _media_example(self, path: Path) -> Example:
        """Pair a media file with its folder's name if the task has labels, else its transcript."""
        if LABEL in self._columns.targets:
            return Example(
                path, None if path.parent == self._source.path else path.parent.name, path
            )
        if not (transcript := path.with_suffix(".txt")).is_file():
            return Example(path, None, path)
        with DataFile(transcript, list).text() as text:
            return Example(path, text.read(), path)


def resolve_media(value: Any, table: Path) -> Path | bytes | None:
    """Resolve a cell that holds a file path, or a file embedded by `datasets`."""
    if isinstance(value, dict):
        value = value.get("bytes") or value.get("path")
    if isinstance(value, str) and value.strip():
        return table.parent / value.strip().replace("\\", "/")
    return value if isinstance(value, bytes) else None
