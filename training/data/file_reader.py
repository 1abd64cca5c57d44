"""Read one file as documents: pieces of text, table rows or chat conversations.

The file's extension selects the reader. For extensions that programs also use for other formats,
the first bytes are checked too.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO, TextIO

from shoal.training.data import chats, office
from shoal.training.data.columns import Columns
from shoal.training.data.conversations import Document, InvalidRow, NoDocument, in_record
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
from shoal.training.data.text_encoding import open_text
from shoal.training.errors import TrainingError

PIECE_CHARACTERS = 16 * 1024
# The number of characters read from a text file at a time.
BLOCK_CHARACTERS = 256 * 1024
# The size limit for one object in a .json file, which may hold all messages of a chat.
EXPORT_CHARACTERS_MAX = 256 * 1024 * 1024

COMPRESSED = (".gz", ".zst", ".bz2", ".xz")
JSON_LINES = (".jsonl", ".ndjson")
TABLES = (".csv", ".tsv")
PARQUET = ".parquet"
# Text extensions that programs also use for tables and chats.
PLAIN = (".txt", ".text", "")
# Extensions with a structured reader; all other files are read as text.
ROWS_AND_OFFICE = (*JSON_LINES, PARQUET, *office.WORKBOOKS, office.DOCUMENT, office.PDF)


@dataclass(frozen=True, slots=True)
class FileReader:
    """Reads the files of one source; the fields are those of FileDocuments (documents.py)."""

    columns: Mapping[str, str]
    encoding: str | None
    learns_all: bool
    record: str
    answers: str
    report: Report

    def read(self, path: Path, file: BinaryIO) -> Iterator[Document]:
        """Yield the documents of one file; raises Unreadable and TrainingError."""
        columns = self._columns()
        suffix, first = suffix_of(path), file.read(len(office.ARCHIVE))
        is_workbook = first in (office.ARCHIVE, office.OLDER) and suffix in (*TABLES, *PLAIN)
        if is_workbook or suffix in office.WORKBOOKS:
            yield from self._sheets(path)
        elif suffix == PARQUET:
            yield from self._rows(path, parquet_rows(path, columns.choose), columns)
        elif suffix == office.DOCUMENT:
            yield from _pieces(path, office.document_text(path))
        elif suffix == office.PDF:
            yield from _pieces(path, office.pdf_text(path))
        else:
            yield from self._text(path, file, suffix)

    def _sheets(self, path: Path) -> Iterator[Document]:
        """Yield a workbook's documents. Unusable sheets are reported; it is an error if all are."""
        refused: dict[str, Unreadable] = {}
        has_rows = False
        for name, rows in office.workbook_rows(path, self._columns().choose):
            try:
                yield from self._rows(path, rows, self._columns(), f"{path}, {name}")
                has_rows = True
            except Unreadable as error:
                refused[f"{path}, {name}"] = error
        if refused and not has_rows:
            raise next(iter(refused.values()))
        self.report.left_out |= {sheet: str(error) for sheet, error in refused.items()}

    def read_dataset(self, directory: Path) -> Iterator[Document]:
        """Yield the documents of a directory saved by `datasets`; raises as `read`."""
        columns = self._columns()
        yield from self._rows(directory, dataset_rows(directory, columns.choose), columns)

    def _columns(self) -> Columns:
        return Columns(self.columns, learns_all=self.learns_all, record=self.record)

    def _text(self, path: Path, file: BinaryIO, suffix: str) -> Iterator[Document]:
        columns = self._columns()
        with open_text(file, self.encoding) as text:
            head = text.read(BLOCK_CHARACTERS) if suffix in PLAIN else ""
        with open_text(file, self.encoding) as text:
            if suffix in JSON_LINES:
                yield from self._rows(path, json_rows(path, text), columns)
            elif suffix == ".json":
                rows = _begun(json_rows(path, text, EXPORT_CHARACTERS_MAX))
                yield from self._rows(path, rows, columns)
            elif suffix in TABLES or _has_header(head, columns):
                yield from self._rows(path, csv_rows(path, text, columns.choose), columns)
            elif chats.is_whatsapp(head):
                yield from self._chat(path, chats.whatsapp_messages(text))
            elif suffix in office.PAGES:
                yield from _pieces(path, office.page_text(_blocks(text)))
            else:
                yield from _pieces(path, _blocks(text))

    def _chat(self, path: Path, messages: Iterable[chats.Said]) -> Iterator[Document]:
        if not self.answers:
            self.report.notes[str(path)] = chats.NOTE
        for each in chats.conversations(messages, self.answers, learns_all=self.learns_all):
            yield in_record(each, f"file {path}")

    def _rows(
        self, path: Path, rows: Iterator[tuple[int, Row]], columns: Columns, place: str = ""
    ) -> Iterator[Document]:
        """Yield the documents in rows. `place` replaces the path in the report, if given."""
        rows = ((number, chats.untangled(row)) for number, row in rows)
        begin = [*islice(rows, HEAD_ROWS)]
        first = [row for _, row in begin]
        if said := chats.said_in(first, (row for _, row in rows), path):
            yield from self._chat(path, said)
            return
        columns.look_at(first)
        if columns.notes:
            self.report.notes[place or str(path)] = "; ".join(columns.notes)
        left_out, number_of_first, why = 0, 0, ""
        for number, row in chain(begin, rows):
            try:
                yield columns.read(row)
            except (NoDocument, NoColumns) as error:
                left_out += 1
                if left_out == 1:
                    number_of_first, why = number, str(error)
            except InvalidRow as error:
                raise TrainingError(f"{path}:{number}: {error}") from None
        if left_out:
            rows_left = "1 row" if left_out == 1 else f"{left_out} rows"
            self.report.left_out[place or str(path)] = f"{rows_left}: {why} (row {number_of_first})"


def suffix_of(path: Path) -> str:
    """Return a file's extension, apart from that of its compression."""
    name = Path(path.name.lower())
    return Path(name.stem).suffix if name.suffix in COMPRESSED else name.suffix


def _blocks(text: TextIO) -> Iterator[str]:
    return iter(lambda: text.read(BLOCK_CHARACTERS), "")


def _pieces(path: Path, blocks: Iterable[str]) -> Iterator[Document]:
    """Yield the pieces of a text, all of which belong to one record."""
    for piece in cut_into_pieces(blocks):
        yield in_record(piece, f"file {path}")


def cut_into_pieces(blocks: Iterable[str]) -> Iterator[str]:
    """Split a stream of text blocks into pieces of about 16 KiB, at line ends where possible."""
    text = ""
    for block in blocks:
        text += block
        start = 0
        while len(text) - start > PIECE_CHARACTERS:
            line_end = text.rfind("\n", start, start + PIECE_CHARACTERS) + 1
            end = line_end or start + PIECE_CHARACTERS
            yield text[start:end]
            start = end
        text = text[start:]
    if text:
        yield text


def _begun(rows: Iterator[tuple[int, Row]]) -> Iterator[tuple[int, Row]]:
    """Return the rows of a .json file; raises Unreadable if it does not begin with a row."""
    try:
        first = next(rows, None)
    except TrainingError as error:
        raise Unreadable(str(error).split(": ", 1)[-1]) from None
    return rows if first is None else chain([first], rows)


def _has_header(head: str, columns: Columns) -> bool:
    """Return whether a text begins with a tab-separated header, as Excel's text export does."""
    names = head.split("\n", 1)[0].split("\t")
    try:
        return len(names) > 1 and bool(columns.choose(names))
    except NoColumns:
        return False
