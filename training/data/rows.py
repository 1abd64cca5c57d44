"""Read rows from JSON, CSV, workbooks, Parquet and directories saved by `datasets`.

A row is a dictionary. Rows are streamed, so only one row or batch is in memory regardless of the
file's size. Errors are TrainingErrors that name the file, the row and the cause.
"""

import csv
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, count, islice
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from shoal.training.errors import TrainingError

Row = dict[str, Any]
# Selects the needed columns of a file; raises NoColumns if it has none of them.
Choose = Callable[[Sequence[str]], list[str]]

# Longer documents are rejected: they are tokenised in one piece, and a small compressed file could
# contain one that exceeds memory.
ROW_CHARACTERS_MAX = 16 * 1024 * 1024
BLOCK_CHARACTERS = 256 * 1024
# The number of Parquet or dataset rows held in memory at a time.
BATCH_ROWS = 256
TRAIN_SPLIT = "train"
# The number of rows searched for a table's separator and header, because spreadsheets may begin
# with a title.
HEAD_ROWS = 20
SEPARATORS = ",;\t|"
_BETWEEN_VALUES = re.compile(r"[\s,]*")
# The decoder reports an incomplete word, like "fals", at its first character.
_WORD_CHARACTERS = 12


class Unreadable(Exception):
    """A file has no readable content; the message gives the reason."""


class NoColumns(Unreadable):
    """A file has no column with documents; the message lists its columns."""


def json_rows(
    path: Path, text: TextIO, first_max: int = ROW_CHARACTERS_MAX
) -> Iterator[tuple[int, Row]]:
    """Yield each object of a JSON file with its line number.

    Objects may be one per line, in a list, or spread over several lines. `first_max` limits the
    characters of an object outside a list.
    """
    decoder = json.JSONDecoder()
    buffer, at, line, size = "", 0, 1, BLOCK_CHARACTERS
    opened = closed = False
    while block := text.read(size):
        buffer, at = buffer[at:] + block, 0
        while True:
            start = _BETWEEN_VALUES.match(buffer, at).end()  # type: ignore[union-attr]
            line += buffer.count("\n", at, start)
            at = start
            if at == len(buffer):
                break
            if buffer[at] == "[" and not opened:
                opened, at = True, at + 1
                continue
            if buffer[at] == "]" and opened:
                closed, at = True, at + 1
                continue
            try:
                value, end = decoder.raw_decode(buffer, at)
            except json.JSONDecodeError as error:
                number = line + buffer.count("\n", at, error.pos)
                if not _may_be_incomplete(error, buffer):
                    raise TrainingError(f"{path}:{number}: invalid JSON: {error.msg}") from None
                break
            except (ValueError, RecursionError):
                raise TrainingError(
                    f"{path}:{line}: invalid JSON: a value is too large or too deeply nested"
                ) from None
            if end - at > (ROW_CHARACTERS_MAX if opened else first_max):
                raise TrainingError(_too_long(path, line))
            if isinstance(value, str):
                value = {"text": value}
            if not isinstance(value, dict) or closed:
                raise TrainingError(
                    f'{path}:{line}: each row must be a JSON object, such as {{"text": "..."}}'
                )
            yield line, value
            line += buffer.count("\n", at, end)
            at, size = end, BLOCK_CHARACTERS
        if len(buffer) - at > (ROW_CHARACTERS_MAX if opened else first_max):
            raise TrainingError(_too_long(path, line))
        # The incomplete value will be parsed again, so at least double the buffer.
        size = max(size, len(buffer) - at)
    if at < len(buffer) or opened != closed:
        raise TrainingError(
            f"{path}:{line}: invalid JSON: the last value is incomplete; the file may be truncated"
        )


def _too_long(path: Path, line: int) -> str:
    return (
        f"{path}:{line}: the row has more than {ROW_CHARACTERS_MAX:,} characters; split it into "
        "several documents"
    )


def _may_be_incomplete(error: json.JSONDecodeError, buffer: str) -> bool:
    is_cut_string = error.msg.startswith("Unterminated string")
    return is_cut_string or error.pos > len(buffer) - _WORD_CHARACTERS


class _Table(NamedTuple):
    """A table's column names and the zero-based index of its header row, or -1 if it has none."""

    names: list[str]
    header: int


def csv_rows(path: Path, text: TextIO, choose: Choose) -> Iterator[tuple[int, Row]]:
    """Yield the rows of a CSV or TSV file, each with its line number.

    The separator and header are detected from the names that `choose` recognises, or else from the
    row lengths. Empty rows are skipped.
    """
    # The library's own limit is 128 KiB; it is the same for all readers of a process.
    csv.field_size_limit(ROW_CHARACTERS_MAX)
    head = list(islice(text, HEAD_ROWS))
    separator, table = _find_table(head, choose)
    reader = csv.reader(
        chain(head, text),
        delimiter=separator,
        # Spaces after separators are not part of the text.
        skipinitialspace=any(name.startswith(" ") for name in table.names[1:]),
        strict=True,
    )
    try:
        numbered = ((reader.line_num, cells) for cells in reader)
        yield from table_rows(path, numbered, table, _shown(separator))
    except csv.Error as error:
        raise TrainingError(f"{path}:{reader.line_num}: not valid CSV: {error}") from None


def table_rows(
    path: Path, numbered: Iterable[tuple[int, list[str]]], table: _Table, separator: str
) -> Iterator[tuple[int, Row]]:
    """Yield the non-empty rows below a table's header."""
    width = len(table.names)
    for at, (number, cells) in enumerate(numbered):
        if at <= table.header or not any(map(str.strip, cells)):
            continue
        if any(cells[width:]):
            raise TrainingError(
                f"{path}:{number}: the row has {len(cells)} fields, but the table has {width} "
                f'columns; put quotes around text that contains "{separator}"'
            )
        missing = [None] * (width - len(cells))
        yield number, dict(zip(table.names, [*cells, *missing], strict=False))


def _find_table(head: Sequence[str], choose: Choose) -> tuple[str, _Table]:
    """Return the separator and table layout that parse these lines most consistently."""
    found: dict[str, list[list[str]]] = {}
    for separator in SEPARATORS:
        found[separator] = []
        # A quoted field may continue beyond these lines.
        with suppress(csv.Error):
            found[separator].extend(csv.reader(head, delimiter=separator))
    named = {each: table for each in found if (table := named_table(found[each], choose))}
    if named:
        separator = max(named, key=lambda each: _fit(found[each], named[each], choose))
        return separator, named[separator]
    separator = max(found, key=lambda each: _usual_width(found[each]))
    return separator, plain_table(found[separator])


def named_table(rows: Sequence[list[str]], choose: Choose) -> _Table | None:
    """Return the table whose header has the most names that `choose` recognises, if any."""
    tables = []
    for number, cells in enumerate(rows):
        with suppress(NoColumns):
            choose(cells)
            tables.append(_Table(cells, number))
    return max(tables, key=lambda each: len(choose(each.names)), default=None)


def _fit(rows: Sequence[list[str]], table: _Table, choose: Choose) -> tuple[int, int]:
    fitting = sum(len(row) == len(table.names) for row in rows[table.header :])
    return len(choose(table.names)), fitting


def _usual_width(rows: Sequence[list[str]]) -> tuple[int, int]:
    """Return the row count and the width of the most common row width above 1."""
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(((count, width) for width, count in widths.items()), default=(0, 1))


def plain_table(rows: Sequence[list[str]]) -> _Table:
    """Infer a table from row lengths. A first row of sentences or numbers is not a header."""
    filled = [sum(map(bool, row)) for row in rows]
    # A title fills one cell, and a header may lack the name of a column.
    most = max(filled, default=0)
    least = min(most, max(2, most - 1))
    header = next((at for at, count in enumerate(filled) if count >= least), 0)
    names = rows[header] if rows else []
    if any(_is_value(each.strip()) for each in names):
        return _Table([f"column {number}" for number in range(1, len(names) + 1)], header - 1)
    return _Table(names, header)


def _is_value(cell: str) -> bool:
    return cell.endswith((".", "?", "!", "。", "？")) or cell.replace(".", "").isdigit()  # noqa: RUF001


def _shown(separator: str) -> str:
    return "a tab" if separator == "\t" else separator


def parquet_rows(
    path: Path, choose: Choose, *, with_names: bool = False
) -> Iterator[tuple[int, Row]]:
    """Yield a Parquet file's rows, numbered from 1, with the columns that `choose` selects.

    With `with_names`, label IDs are replaced by their names if `datasets` has stored those.
    """
    try:
        from pyarrow import ArrowException, parquet
    except ImportError:
        raise TrainingError(
            f"{path}: reading Parquet needs pyarrow; run `pip install '.[parquet]'` in a clone of "
            "Shoal"
        ) from None
    try:
        with parquet.ParquetFile(path, buffer_size=1 << 20) as table:
            columns = _chosen(table.schema_arrow.names, choose)
            about = (table.schema_arrow.metadata or {}).get(b"huggingface") if with_names else None
            features = json.loads(about or "{}").get("info", {}).get("features", {})
            batches = table.iter_batches(BATCH_ROWS, columns=columns)
            rows = (_row(each, features) for batch in batches for each in batch.to_pylist())
            yield from enumerate(rows, start=1)
    except (ArrowException, json.JSONDecodeError) as error:
        raise TrainingError(f"{path}: not a readable Parquet file: {error}") from None


def dataset_rows(
    directory: Path, choose: Choose, *, with_names: bool = False
) -> Iterator[tuple[int, Row]]:
    """Yield the rows of a `save_to_disk` directory, numbered from 1.

    If it has several splits, the training split is read. `with_names` is as in `parquet_rows`, and
    also leaves images and audio undecoded.
    """
    try:
        from datasets import DatasetDict, load_from_disk
    except ImportError:
        raise TrainingError(
            f"{directory}: reading a saved dataset needs the package datasets; run `pip install "
            "'.[datasets]'` in a clone of Shoal"
        ) from None
    try:
        found: Any = load_from_disk(str(directory))
    except Exception as error:  # The library has no narrower exception.
        why = " ".join(str(error).split())[:300]
        raise TrainingError(f"{directory}: not a readable dataset: {why}") from None
    if isinstance(found, DatasetDict):
        if TRAIN_SPLIT not in found:
            names = ", ".join(map(str, list(found)[:8]))
            raise TrainingError(
                f'{directory} has no split "{TRAIN_SPLIT}"; use the subdirectory of one of its '
                f"splits: {names}"
            )
        found = found[TRAIN_SPLIT]
    numbers = count(1)
    columns = _chosen(found.column_names, choose)
    features = found.features.to_dict() if with_names else {}
    found = found.select_columns(columns).with_format("arrow" if with_names else None)
    for part in found.iter(batch_size=BATCH_ROWS):
        batch = part.to_pydict() if with_names else part
        for values in zip(*batch.values(), strict=True):
            yield next(numbers), _row(dict(zip(batch, values, strict=True)), features)


def _chosen(names: list[str], choose: Choose) -> list[str]:
    """Return the columns to read, or all of them if the names alone do not decide."""
    try:
        return choose(names)
    except NoColumns:
        return names


def _row(values: Row, features: Mapping[str, Any]) -> Row:
    return {name: _by_name(_own(value), features.get(name)) for name, value in values.items()}


def _by_name(value: Any, feature: Any) -> Any:
    """Map a label ID, or a list of them, to the names of a ClassLabel. -1 means no label."""
    if not isinstance(feature, Mapping):
        return value
    if isinstance(value, list):
        return [_by_name(each, feature.get("feature")) for each in value]
    if "names" not in feature or not isinstance(value, int):
        return value
    return feature["names"][value] if 0 <= value < len(feature["names"]) else None


def _own(value: Any) -> Any:
    """Remove the nulls that Arrow adds for keys that only other rows have."""
    if isinstance(value, Mapping):
        return {key: _own(each) for key, each in value.items() if each is not None}
    return [*map(_own, value)] if isinstance(value, list) else value
