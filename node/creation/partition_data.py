"""`shoal init --partition`: split one dataset into a data folder for each new node.

Tables become JSON Lines files with the same columns. Images and audio files are linked, not copied.
"""

import json
import shutil
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from shoal.node.common.errors import UserError
from shoal.node.common.terminal import counted, printable
from shoal.node.settings.hub import local_data
from shoal.tables.source import ENCODING, FILES, FORMAT, RECORD, options_of
from shoal.training.data.annotations import single_class_columns, unwrapped
from shoal.training.data.chats import export_messages
from shoal.training.data.column_names import COMPLETION, LABEL, NAMES, PROMPT, TEXT
from shoal.training.data.columns import cell, pick_column
from shoal.training.data.conversations import as_seen
from shoal.training.data.examples import LAYOUT_ROWS, Columns, ExampleReader, resolve_media
from shoal.training.data.layout import HEAD_ROWS
from shoal.training.data.media import AUDIO_SUFFIXES, IMAGE_SUFFIXES
from shoal.training.data.partition import COLUMN, IID, Scheme, group_indices, partition
from shoal.training.data.published_splits import TRAIN, VALIDATION
from shoal.training.data.records import Grouping, level_of
from shoal.training.data.report import NoColumns, ReadingReport, Unreadable
from shoal.training.data.rows import DataFile, Row
from shoal.training.data.source import MEMBERS, SPLIT, DataSource
from shoal.training.tasks.text_table import FEW_VALUES, LABELS, SCORE, TextTable
from shoal.training.tasks.token_classification import OUTSIDE, spans_of

FOLDER = "data"
MEDIA = (*IMAGE_SUFFIXES, *AUDIO_SUFFIXES)
LABEL_NAMES = (*NAMES[LABEL], "ner tag", "tag")
# The names by which the header of a table is recognised.
COLUMNS = Columns((*NAMES[TEXT], *NAMES[PROMPT]), (*LABEL_NAMES, *NAMES[COMPLETION]), MEDIA)
LABELS_SHOWN = SKIPPED_SHOWN = 3
# The new tables are not in the folders of their records, so this column replaces those.
RECORD_COLUMN = "shoal_record"


class Item(NamedTuple):
    """A row of the table `file`, or an image or audio file if `row` is None."""

    file: Path
    row: Row | None
    is_validation: bool = False
    record: str = ""
    # For an image or audio file: its label, and its folders without that of its published split.
    label: str = ""
    folders: Sequence[str] = ()


class Share(NamedTuple):
    """What one member received. `labels` counts the rows by the value that was split on."""

    directory: Path
    rows: int
    labels: Counter[str]
    # What was skipped in the whole dataset. Only the last share has it.
    skipped: tuple[str, ...] = ()

    def line(self) -> str:
        """Describe it in one line."""
        common = self.labels.most_common(LABELS_SHOWN)
        counts = ", ".join(f"{label:.40} {count:,}" for label, count in common)
        more = ", ..." if len(self.labels) > LABELS_SHOWN else ""
        values = counted(len(self.labels), "label")
        labels = f" with {values} ({counts}{more})" if common else ""
        skipped = "".join(f"; skipped for all members: {each}" for each in self.skipped)
        return printable(f"{self.directory} has {self.rows:,} examples{labels}{skipped}")

    def as_plain(self) -> dict[str, object]:
        """Return it as JSON."""
        return {"directory": str(self.directory), "examples": self.rows, "labels": self.labels}


@contextmanager
def partitioned(
    data: str, directory: Path, *, nodes: int, scheme: str, seed: int, keep: bool = True
) -> Iterator[tuple[str, list[Share]]]:
    """Write `directory`/data/node0 and so on, and yield the data source for the mesh.

    The files are removed again if the block raises or `keep` is not set. Raises UserError or
    TrainingError.
    """
    parsed, folder = Scheme.parse(scheme), directory / FOLDER
    if data.startswith("builtin") or "{index}" in data or options_of(data).get(SPLIT) == MEMBERS:
        raise UserError(f"--partition splits one dataset; pass a file or folder, not --data {data}")
    if folder.exists():
        raise UserError(f"--partition would write to {folder}, which exists; use a new directory")
    source = local_data(data)
    (items, skipped), options = _read(source), options_of(source)
    labels = _labels(items, parsed, options, source)
    # Differential privacy requires all rows of a record to be at one member.
    records = group_indices([item.record or number for number, item in enumerate(items)])
    if RECORD in options and len(records) < nodes:
        raise UserError(f"cannot split {len(records)} records among {nodes} members; use fewer")
    if level_of(options.get(RECORD, "")) and any(item.row is not None for item in items):
        items = [
            each._replace(row={**(each.row or {}), RECORD_COLUMN: each.record}) for each in items
        ]
        options[RECORD] = RECORD_COLUMN
    parts = partition([labels[rows[0]] if labels else "" for rows in records], nodes, scheme, seed)
    # The new files are UTF-8, and have other names.
    kept = "&".join(
        f"{key}={options[key]}" for key in options if key not in (FILES, ENCODING, FORMAT)
    )
    try:
        shares = []
        for number, part in enumerate(parts):
            rows, target = sorted(row for each in part for row in records[each]), f"node{number}"
            _write([items[row] for row in rows], DataSource.parse(source).path, folder / target)
            counts = Counter(labels[row] for row in rows if labels)
            shares.append(Share(folder / target, len(rows), counts))
        shares[-1] = shares[-1]._replace(skipped=skipped)
        query = f"?{kept}" if kept else ""
        yield f"{folder}/node{{index}}{query}", shares
    except BaseException:
        keep = False
        raise
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
            with suppress(OSError):
                directory.rmdir()


def _read(source: str) -> tuple[list[Item], tuple[str, ...]]:
    """Return the training and validation data, and the first files that are skipped."""
    reader, parsed = ExampleReader(source, COLUMNS), DataSource.parse(source)
    files, media = reader.files()
    tables = [(each, split) for each, split in files if each.is_table()]
    if not tables and not media:
        raise UserError(
            f"--partition needs a table, a CoNLL file or a folder of images or audio, but {source} "
            "has none. To divide plain text among the members, append ?split=members to --data"
        )
    items, grouping = [], parsed.grouping(ReadingReport())
    for table, split in tables:
        try:
            found = [*parsed.convert(table, lambda _, rows: rows)]
        except Unreadable as error:
            raise UserError(f"{table.path}: {error}") from None
        head = [row for _, (_, row) in found[:HEAD_ROWS]]
        if head and export_messages(head, (), table.path) is not None:
            raise UserError(
                f"--partition cannot split the chat export {table.path}, because its rows are "
                "single messages. To divide it among the members, append ?split=members to --data"
            )
        if not table.texts:
            grouping.require_column(table.path, head)
        for inner, (number, row) in found:
            record = _record(grouping, table, number, row, split, media) if parsed.record else ""
            items.append(Item(table.path, row, (split or inner) == VALIDATION, record))
    if not items:
        items = [_media_item(reader, grouping, *each) for each in media.items()]
    skipped = [f"{file}: {why}" for file, why in reader.report.left_out.items()]
    return items, tuple(skipped[:SKIPPED_SHOWN])


def _record(
    grouping: Grouping,
    table: DataFile,
    number: int,
    row: Row,
    split: str,
    media: Mapping[Path, str],
) -> str:
    """Return the record of a row. Folders count as they do for ExampleReader."""
    if table.texts:
        return grouping.of_labelled_file(table.texts[number - 1][0], split)
    for value in filter(_names_media, row.values()) if grouping.level else ():
        if isinstance(path := resolve_media(value, table.path), Path):
            return grouping.of_file(path, split or media.get(path, ""))
    return grouping.of_row(table.path, number, row, split)


def _media_item(reader: ExampleReader, grouping: Grouping, file: Path, split: str) -> Item:
    # Audio with a transcript needs no folder for a label.
    has_transcript = file.with_suffix(".txt").is_file()
    record = (grouping.of_file if has_transcript else grouping.of_labelled_file)(file, split)
    label = reader.label_of(file, split) or file.parent.name
    return Item(file, None, split == VALIDATION, record, label, grouping.folders(file, split))


def _labels(
    items: Sequence[Item], scheme: Scheme, options: Mapping[str, str], source: str
) -> list[str]:
    """Return the value of each item to split on. An IID split of unlabelled data returns []."""
    if scheme.name == COLUMN:
        return _column(items, scheme.column, source)
    if items and items[0].row is None:
        return [item.label for item in items]
    try:
        labels = _column(items, options.get(LABEL) or options.get(COMPLETION), source)
        _require_classes(items, labels, source)
        return labels
    except UserError as error:
        if scheme.name == IID:
            return []
        raise UserError(
            f"--partition {scheme.name} needs one label for each row: {error}. Append ?label=NAME "
            "to --data, or use --partition iid or column:NAME"
        ) from None


def _require_classes(items: Sequence[Item], labels: Sequence[str], source: str) -> None:
    """Raise UserError if the targets are lists of labels or continuous scores."""
    rows = [item.row or {} for item in items[:LAYOUT_ROWS]]
    lists, target = single_class_columns(rows), ""
    with suppress(NoColumns):
        table = TextTable([unwrapped(row, lists) for row in rows], DataSource.parse(source))
        target, _ = table.guess()
    has_tags = any(isinstance(n, list) and OUTSIDE in n for row in rows for n in row.values())
    if target == LABELS and not has_tags:
        raise UserError(f"{source} has several labels in one row")
    if target == SCORE and len({*labels}) > FEW_VALUES:
        raise UserError(f"{source} has scores instead of labels")


def _column(items: Sequence[Item], name: str | None, source: str) -> list[str]:
    """Return the values of a column, by default the label column; raises UserError."""
    names = tuple(dict.fromkeys(name for item in items for name in item.row or ()))
    with suppress(NoColumns):
        if column := pick_column(name, LABEL_NAMES, names):
            return [_label(cell(item.row or {}, column), column) for item in items]
    columns = ", ".join(f'"{each:.40}"' for each in names[:8]) or "none"
    raise UserError(f'{source} has no column "{name or LABEL}" (its columns: {columns})')


def _label(value: Any, column: str) -> str:
    """Return a cell as a label. A tagged sentence counts as the type of its first entity."""
    if isinstance(value, list) and all(isinstance(tag, str) for tag in value):
        return next((label for label, _, _ in spans_of(value)), OUTSIDE)
    if isinstance(value, list | dict):
        raise UserError(f'the column "{column}" has several values in one row')
    return "" if value is None else as_seen(value).strip()


def _write(items: Sequence[Item], root: Path, target: Path) -> None:
    target.mkdir(0o700, parents=True)
    tables: dict[tuple[Path, bool], list[str]] = {}
    has_splits = len({item.is_validation for item in items}) > 1
    for number, (file, row, is_validation, record, _, folders) in enumerate(items):
        if row is not None:
            cells = {
                name: _portable(value, file, target / f"{number}-{column}.bin")
                for column, (name, value) in enumerate(row.items())
            }
            tables.setdefault((file, is_validation), []).append(
                json.dumps(cells, default=as_seen) + "\n"
            )
            continue
        # A transcript belongs to the audio file beside it.
        for each in filter(Path.is_file, (file, file.with_suffix(".txt"))):
            # The folder of a single split would be taken for a level of records or labels.
            is_moved = record and not has_splits
            link = target / (Path(*folders, each.name) if is_moved else each.relative_to(root))
            link.parent.mkdir(parents=True, exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(each.resolve())
    # One file for each table, because tables may have different columns.
    for number, ((file, is_validation), lines) in enumerate(tables.items()):
        name = (VALIDATION if is_validation else TRAIN) if has_splits else file.stem
        (target / f"{number}-{name}.jsonl").write_text("".join(lines))


def _names_media(value: Any) -> bool:
    return isinstance(value, str) and value.strip().lower().endswith(MEDIA)


def _portable(value: Any, table: Path, media_file: Path) -> Any:
    """Return a cell that is valid in another folder. Embedded media are written to `media_file`."""
    if isinstance(value, dict) and value.keys() <= {"bytes", "path"}:
        value = value.get("bytes") or value.get("path")
    if isinstance(value, bytes):
        media_file.write_bytes(value)
        return media_file.name
    if _names_media(value):
        with suppress(OSError, ValueError):
            return str((table.parent / value.strip().replace("\\", "/")).resolve(strict=True))
    return value
