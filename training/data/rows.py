"""Read the rows of any tabular file. FORMATS, at the end, has the reader for each extension.

A row is a dictionary. Rows are streamed, except for workbooks, so only one row or batch is in
memory. Errors are TrainingErrors that name the file, the row and the cause.
"""

import csv
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TextIO, TypeVar

from shoal.training.data import office
from shoal.training.data.optional import library
from shoal.training.data.report import NoColumns, Report, Unreadable
from shoal.training.data.text_encoding import explained, is_text, open_text
from shoal.training.errors import TrainingError

Row = dict[str, Any]
# Rows with their line or row numbers.
Rows = Iterator[tuple[int, Row]]
T = TypeVar("T")

# Longer documents are rejected: they are tokenised in one piece, and a small compressed file could
# contain one that exceeds memory.
ROW_CHARACTERS_MAX = 16 * 1024 * 1024
# The limit for an object that fills a .json file, which may hold all messages of a chat.
EXPORT_CHARACTERS_MAX = 256 * 1024 * 1024
BLOCK_CHARACTERS = 256 * 1024
# The number of Parquet or dataset rows held in memory at a time.
BATCH_ROWS = 256
TRAIN_SPLIT = "train"
# The number of rows searched for a table's separator and header, because spreadsheets may begin
# with a title.
HEAD_ROWS = 20
SEPARATORS = ",;\t|"
COMPRESSED = (".gz", ".zst", ".bz2", ".xz")
CONLL = (".conll", ".iob", ".iob2", ".bio")
# The first bytes of ZIP-based and of legacy binary workbooks.
_WORKBOOK_MAGIC = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_VALUE_START = re.compile(r"[^\s,]")
# The decoder reports an incomplete word, like "fals", at its first character.
_WORD_CHARACTERS = 12


@dataclass(slots=True)
class DataFile:
    """A file, or a directory saved by `datasets`, and how to read it."""

    path: Path
    # Returns the columns that the caller needs, or raises NoColumns. It also identifies the header.
    select: Callable[[Sequence[str]], list[str]]
    encoding: str | None = None
    # For Arrow data: read all columns, replace label IDs by their names, and do not decode media.
    labelled: bool = False
    _stream: BinaryIO | None = None

    @property
    def suffix(self) -> str:
        """The extension, apart from that of the compression."""
        return suffix_of(self.path)

    @property
    def position(self) -> int:
        """The number of bytes read so far, while the file is open as text."""
        return 0 if self._stream is None or self._stream.closed else self._stream.tell()

    def head(self, size: int) -> bytes:
        """Return the first bytes."""
        with explained(self.path), self.path.open("rb") as stream:
            return stream.read(size)

    def is_workbook(self) -> bool:
        """Return whether the content is a workbook, whatever the extension says."""
        return self.head(4) in _WORKBOOK_MAGIC

    @contextmanager
    def text(self) -> Iterator[TextIO]:
        """Open the file as text, decompressed and decoded."""
        with explained(self.path), self.path.open("rb") as self._stream:  # noqa: SIM117
            with open_text(self._stream, self.encoding) as text:
                yield text

    def tables(self) -> Iterator[tuple[str, Rows]]:
        """Yield the name and rows of each table. If the extension is unknown, try CSV."""
        if self.path.is_dir():
            yield str(self.path), _dataset_rows(self)
        elif self.is_workbook():
            for name, cells in office.sheets(self.path):
                if any(map(any, cells)):
                    head = cells[:HEAD_ROWS]
                    header = _known_header(head, self) or _inferred_header(head)
                    yield f"{self.path}, {name}", _body(self.path, enumerate(cells, 1), header, "")
        else:
            yield str(self.path), FORMATS.get(self.suffix, _csv_rows)(self)

    def convert(self, convert: Callable[[str, Rows], Iterator[T]], report: Report) -> Iterator[T]:
        """Apply `convert` to each table. Reports unusable tables; raises Unreadable if all are."""
        skipped, has_table = dict[str, Unreadable](), False
        for name, rows in self.tables():
            try:
                yield from convert(name, rows)
                has_table = True
            except Unreadable as error:
                skipped[name] = error
        if skipped and not has_table:
            raise next(iter(skipped.values()))
        report.left_out |= {name: str(error) for name, error in skipped.items()}


def suffix_of(path: Path) -> str:
    """Return a file's extension, apart from that of its compression."""
    name = Path(path.name.lower())
    return Path(name.stem).suffix if name.suffix in COMPRESSED else name.suffix


def _json_lines_rows(file: DataFile) -> Rows:
    with file.text() as text:
        yield from _json_objects(file.path, text, ROW_CHARACTERS_MAX)


def _json_rows(file: DataFile) -> Rows:
    """Read a .json file, which is Unreadable instead of invalid if it does not begin with a row."""
    with file.text() as text:
        rows = _json_objects(file.path, text, EXPORT_CHARACTERS_MAX)
        try:
            head = [*islice(rows, 1)]
        except TrainingError as error:
            raise Unreadable(str(error).split(": ", 1)[-1]) from None
        yield from chain(head, rows)


def _json_objects(path: Path, text: TextIO, object_max: int) -> Rows:
    """Parse objects that are one per line, in a list, or spread over several lines.

    `object_max` limits the characters of an object outside a list.
    """
    decoder = json.JSONDecoder()
    buffer, index, line, size = "", 0, 1, BLOCK_CHARACTERS
    opened = closed = False

    def error_at(position: int, reason: str) -> TrainingError:
        number = line + buffer.count("\n", index, position)
        return TrainingError(f"{path}:{number}: {reason}")

    def check_length(end: int) -> None:
        if end - index > (ROW_CHARACTERS_MAX if opened else object_max):
            reason = f"the row has more than {ROW_CHARACTERS_MAX:,} characters"
            raise error_at(index, f"{reason}; split it into several documents")

    while block := text.read(size):
        buffer, index = buffer[index:] + block, 0
        while token := _VALUE_START.search(buffer, index):
            line += buffer.count("\n", index, token.start())
            index = token.start()
            if token[0] == ("]" if opened else "["):
                opened, closed, index = True, opened, index + 1
                continue
            try:
                value, end = decoder.raw_decode(buffer, index)
            except json.JSONDecodeError as error:
                is_cut_string = error.msg.startswith("Unterminated string")
                if is_cut_string or error.pos > len(buffer) - _WORD_CHARACTERS:
                    break
                raise error_at(error.pos, f"invalid JSON: {error.msg}") from None
            except (ValueError, RecursionError):
                reason = "invalid JSON: a value is too large or too deeply nested"
                raise error_at(index, reason) from None
            check_length(end)
            if not isinstance(value, str | dict) or closed:
                raise error_at(index, 'each row must be a JSON object, such as {"text": "..."}')
            yield line, {"text": value} if isinstance(value, str) else value
            line += buffer.count("\n", index, end)
            index, size = end, BLOCK_CHARACTERS
        else:
            line, index = line + buffer.count("\n", index), len(buffer)
        check_length(len(buffer))
        # The incomplete value will be parsed again, so at least double the buffer.
        size = max(size, len(buffer) - index)
    if index < len(buffer) or opened != closed:
        reason = "invalid JSON: the last value is incomplete; the file may be truncated"
        raise error_at(index, reason)


class _Header(NamedTuple):
    """A table's column names and the zero-based index of its header row, or -1 if it has none."""

    names: list[str]
    row: int


def _csv_rows(file: DataFile) -> Rows:
    """Read CSV or TSV. The separator and the header are detected."""
    # The library's own limit is 128 KiB; it is the same for all readers of a process.
    csv.field_size_limit(ROW_CHARACTERS_MAX)
    with file.text() as text:
        head = list(islice(text, HEAD_ROWS))
        separator, header = _detect_layout(head, file)
        # Spaces after separators are not part of the text.
        padded = any(name.startswith(" ") for name in header.names[1:])
        lines = chain(head, text)
        reader = csv.reader(lines, delimiter=separator, skipinitialspace=padded, strict=True)
        try:
            numbered = ((reader.line_num, cells) for cells in reader)
            yield from _body(file.path, numbered, header, separator.replace("\t", "a tab"))
        except csv.Error as error:
            raise TrainingError(f"{file.path}:{reader.line_num}: not valid CSV: {error}") from None


def _misnamed_workbook_rows(file: DataFile) -> Rows:
    """Read a file that has only the extension of a workbook; programs export CSV as .xls."""
    if not re.match(b"[^<]*[,;\t|]", file.head(4096)) or not is_text(file.path):
        raise Unreadable("the file cannot be opened: it is not a workbook; save it again as .xlsx")
    yield from _csv_rows(file)


def _body(
    path: Path, numbered: Iterable[tuple[int, list[str]]], header: _Header, separator: str
) -> Rows:
    """Yield the non-empty rows below a table's header."""
    width = len(header.names)
    for index, (number, cells) in enumerate(numbered):
        if index <= header.row or not any(map(str.strip, cells)):
            continue
        if any(cells[width:]):
            raise TrainingError(
                f"{path}:{number}: the row has {len(cells)} fields, but the table has {width} "
                f'columns; put quotes around text that contains "{separator}"'
            )
        missing = [None] * (width - len(cells))
        yield number, dict(zip(header.names, [*cells, *missing], strict=False))


def _detect_layout(head: Sequence[str], file: DataFile) -> tuple[str, _Header]:
    """Return the separator and header with the most known names, else with the most equal rows."""
    parsed: dict[str, list[list[str]]] = {separator: [] for separator in SEPARATORS}
    for separator, rows in parsed.items():
        # A quoted field may continue beyond these lines.
        with suppress(csv.Error):
            rows.extend(csv.reader(head, delimiter=separator))
    known = {each: header for each in parsed if (header := _known_header(parsed[each], file))}

    def score(separator: str) -> tuple[int, int]:
        names, start = known[separator]
        equal_rows = sum(len(row) == len(names) for row in parsed[separator][start:])
        return len(file.select(names)), equal_rows

    separator = (
        max(known, key=score) if known else max(parsed, key=lambda s: _common_width(parsed[s]))
    )
    return separator, known.get(separator) or _inferred_header(parsed[separator])


def _known_header(rows: Sequence[list[str]], file: DataFile) -> _Header | None:
    """Return the row with the most names that the caller recognises, if any."""
    scores = {}
    for number, cells in enumerate(rows):
        with suppress(NoColumns):
            scores[number] = len(file.select(cells))
    best = max(scores, key=scores.__getitem__, default=None)
    return None if best is None else _Header(rows[best], best)


def _common_width(rows: Sequence[list[str]]) -> tuple[int, int]:
    """Return the row count and the width of the most common row width above 1."""
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(((count, width) for width, count in widths.items()), default=(0, 1))


def _inferred_header(rows: Sequence[list[str]]) -> _Header:
    """Infer the header from row lengths. A first row of sentences or numbers is not a header."""
    filled = [sum(map(bool, row)) for row in rows]
    # A title fills one cell, and a header may lack the name of a column.
    most = max(filled, default=0)
    least = min(most, max(2, most - 1))
    header = next((index for index, count in enumerate(filled) if count >= least), 0)
    names = rows[header] if rows else []
    if any(_is_value(each.strip()) for each in names):
        return _Header([f"column {number}" for number in range(1, len(names) + 1)], header - 1)
    return _Header(names, header)


def _is_value(cell: str) -> bool:
    return cell.endswith((".", "?", "!", "。", "？")) or cell.replace(".", "").isdigit()  # noqa: RUF001


def _conll_rows(file: DataFile) -> Rows:
    """Read CoNLL: one word and its tag per line, and a blank line after each sentence."""
    with file.text() as text:
        lines = enumerate(map(str.split, text), start=1)
        for is_filled, group in groupby(lines, key=lambda line: bool(line[1])):
            numbers, fields = zip(*group, strict=True)
            if is_filled and fields[0][0] != "-DOCSTART-":
                tokens, tags = ([each[column] for each in fields] for column in (0, -1))
                yield numbers[0], {"tokens": tokens, "tags": tags}


def _parquet_rows(file: DataFile) -> Rows:
    user = f"{file.path}: reading Parquet"
    arrow, parquet = (library(name, "parquet", user) for name in ("pyarrow", "pyarrow.parquet"))
    try:
        with parquet.ParquetFile(file.path, buffer_size=1 << 20) as table:
            metadata = (file.labelled and table.schema_arrow.metadata) or {}
            info = json.loads(metadata.get(b"huggingface") or "{}").get("info", {})
            columns = _needed(table.schema_arrow.names, file)
            batches = table.iter_batches(BATCH_ROWS, columns=columns)
            yield from _arrow_rows((each.to_pydict() for each in batches), info.get("features", {}))
    except (arrow.ArrowException, OSError, ValueError) as error:
        raise TrainingError(f"{file.path}: not a readable Parquet file: {error}") from None


def _dataset_rows(file: DataFile) -> Rows:
    """Read a `save_to_disk` directory; of several splits, the training split."""
    directory = file.path
    datasets = library("datasets", "datasets", f"{directory}: reading a saved dataset")
    try:
        dataset = datasets.load_from_disk(str(directory))
    except Exception as error:  # The library has no narrower exception.
        reason = " ".join(str(error).split())[:300]
        raise TrainingError(f"{directory}: not a readable dataset: {reason}") from None
    if isinstance(dataset, datasets.DatasetDict):
        if TRAIN_SPLIT not in dataset:
            names = ", ".join(map(str, list(dataset)[:8]))
            raise TrainingError(
                f'{directory} has no split "{TRAIN_SPLIT}"; use the subdirectory of one of its '
                f"splits: {names}"
            )
        dataset = dataset[TRAIN_SPLIT]
    features = dataset.features.to_dict() if file.labelled else {}
    dataset = dataset.select_columns(_needed(dataset.column_names, file))
    batches = dataset.with_format("arrow" if file.labelled else None).iter(BATCH_ROWS)
    yield from _arrow_rows(
        (each.to_pydict() if file.labelled else each for each in batches), features
    )


def _needed(names: list[str], file: DataFile) -> list[str]:
    """Return the columns to read, or all of them if the names alone do not decide."""
    with suppress(NoColumns):
        return names if file.labelled else file.select(names)
    return names


def _arrow_rows(batches: Iterable[Row], features: Mapping[str, Any]) -> Rows:
    """Yield the rows of batches that map each column to its values."""
    rows = ((batch, row) for batch in batches for row in zip(*batch.values(), strict=True))
    for number, (names, values) in enumerate(rows, start=1):
        cells = zip(names, map(_without_nulls, values), strict=True)
        yield number, {name: _label_names(value, features.get(name)) for name, value in cells}


def _label_names(value: Any, feature: Any) -> Any:
    """Map a label ID, or a list of them, to the names of a ClassLabel. -1 means no label."""
    if not isinstance(feature, Mapping):
        return value
    if isinstance(value, list):
        return [_label_names(each, feature.get("feature")) for each in value]
    if "names" not in feature or not isinstance(value, int):
        return value
    return feature["names"][value] if 0 <= value < len(feature["names"]) else None


def _without_nulls(value: Any) -> Any:
    """Remove the nulls that Arrow adds for keys that only other rows have."""
    if isinstance(value, Mapping):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [*map(_without_nulls, value)] if isinstance(value, list) else value


# To add a format, write a function that yields its rows and register its extension here.
FORMATS: dict[str, Callable[[DataFile], Rows]] = {
    **dict.fromkeys((".csv", ".tsv"), _csv_rows),
    **dict.fromkeys((".jsonl", ".ndjson"), _json_lines_rows),
    ".json": _json_rows,
    ".parquet": _parquet_rows,
    **dict.fromkeys(CONLL, _conll_rows),
    # `DataFile.tables` recognises real workbooks by their content.
    **dict.fromkeys((".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"), _misnamed_workbook_rows),
}
