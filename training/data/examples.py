"""Read examples as pairs of an input and a target.

They come from two columns of a table, from folders named after their labels, or from audio files
with a transcript next to each.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from shoal.training.data.column_names import LABEL
from shoal.training.data.columns import ExampleColumns, cell, find_column
from shoal.training.data.report import NoColumns, Report, Unreadable
from shoal.training.data.rows import FORMATS, HEAD_ROWS, DataFile, Row, Rows, suffix_of
from shoal.training.data.source import DataSource
from shoal.training.errors import TrainingError

# A task that arranges the columns itself judges them by this many rows.
LAYOUT_ROWS = 5000


class Example(NamedTuple):
    """An example and its location. `record` is its privacy record; "" means a record by itself."""

    inputs: Any
    target: Any
    file: Path
    row: int = 0
    record: str = ""


class Layout(NamedTuple):
    """Functions that return the input and the target of a row, and a note for the user."""

    inputs: Callable[[Row], Any]
    target: Callable[[Row], Any]
    note: str = ""


class Columns(NamedTuple):
    """The default names of the input and target columns, in order of preference.

    `media` lists the extensions of the files that the input column refers to; it is empty for text.
    `arrange` is for tasks that need more than two cells: it chooses a layout from the first rows.
    """

    inputs: Sequence[str]
    target: Sequence[str]
    media: Sequence[str] = ()
    arrange: Callable[[Sequence[Row], DataSource], Layout] | None = None


class ExampleReader:
    """The examples of a data source (source.py). All methods may raise TrainingError."""

    def __init__(self, source: str, columns: Columns) -> None:
        self.source = source
        self.report = Report()
        self._source = parsed = DataSource.parse(source)
        self._media, self._arrange = columns.media, columns.arrange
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
        head = [*islice(rows, LAYOUT_ROWS if self._arrange else HEAD_ROWS)]
        if not head:
            raise Unreadable("the table has no rows")
        first, record = [row for _, row in head], self._source.record
        try:
            record = record and find_column(record, tuple(dict.fromkeys(chain(*first))))
        except NoColumns as error:
            raise TrainingError(f"{path}: {error}") from None
        inputs, target, note = self._layout(first, record)
        if note:
            self.report.notes[name] = note
        self.report.files += 1
        for number, row in chain(head, rows):
            value = resolve_media(inputs(row), path) if self._media else inputs(row)
            yield Example(value, target(row), path, number, record and f"={cell(row, record)}")

    def _layout(self, rows: Sequence[Row], record: str) -> Layout:
        if self._arrange:
            return self._arrange(rows, self._source)
        inputs, target, note = self._columns.detect(rows, record)
        return Layout(partial(cell, name=inputs), partial(cell, name=target), note)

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
