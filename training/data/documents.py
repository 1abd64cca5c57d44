"""Read documents from a file, a directory, or a directory saved by `datasets`.

A document is a text or a conversation (conversations.py). A text file is split at line ends into
pieces of about 16 KiB, so that part of one long file can be held out. Each row of a table, JSON
file or dataset is one document (columns.py), and so is each day of a chat (chats.py). Files are
streamed, except for workbooks and chat exports, so only one document or block is in memory. Errors
are TrainingErrors that name the file and say what to do. Skipped data is reported.
"""

import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Self

from shoal.training.data.column_names import COMPLETION, LABEL, PROMPT
from shoal.training.data.columns import PURPOSES
from shoal.training.data.conversations import Document
from shoal.training.data.file_reader import ROWS_AND_OFFICE, FileReader, suffix_of
from shoal.training.data.office import PDF
from shoal.training.data.report import Report
from shoal.training.data.rows import Unreadable
from shoal.training.data.text_encoding import explained, is_text, known_encoding
from shoal.training.errors import TrainingError

# Files that identify a `save_to_disk` directory: of one dataset, or of several splits.
DATASET_FILES = ("dataset_info.json", "state.json")
SPLITS_FILE = "dataset_dict.json"
TELL_S = 1.0
# Called with the number of bytes read, and the total.
ReadProgress = Callable[[int, int], object]

FILES, ENCODING, LEARN, RECORD, ANSWERS = "files", "encoding", "learn", "record", "answers"
SPLIT, MEMBERS = "split", "members"
OPTION_NAMES = (*PURPOSES, LABEL, FILES, ENCODING, LEARN, RECORD, ANSWERS, SPLIT)
_OPTION = rf"(?:{'|'.join(OPTION_NAMES)})=[^?&]+"
OPTIONS = re.compile(rf"\?({_OPTION}(?:&{_OPTION})*)$")
# Files read as plain text in a directory; a file named explicitly may have any extension.
TEXT_SUFFIXES = re.compile(
    r"\.(txt|text|md|rst|tex|org|adoc|html?|xml|csv|tsv|log|json|ya?ml|toml|ini|pyi?|c|h|cc|cpp|hpp"
    r"|rs|go|java|kt|[jt]sx?|rb|pl|sh|lua|sql|swift)"
)
# Advice for common formats that contain text but are not supported.
ADVICE = {
    **dict.fromkeys(
        (".doc", ".odt", ".rtf", ".pages"), "unsupported document format; save it as .docx"
    ),
    **dict.fromkeys(
        (".ppt", ".pptx", ".odp", ".key"), "slides are not supported; save them as .pdf"
    ),
    **dict.fromkeys((".numbers",), "unsupported spreadsheet format; save it as .xlsx"),
    **dict.fromkeys(
        (".zip", ".tar", ".tgz", ".7z", ".rar"), "archives are not supported; unpack it"
    ),
}


@dataclass(slots=True)
class FileDocuments:
    """The documents of a file, or of all files in a directory, in order. Can be iterated again.

    A directory saved by `datasets` is one dataset; if it has several splits, the training split is
    read. All methods raise TrainingError for unreadable files or invalid content.

    - `patterns`: shell patterns for the relative paths to read, in which * also matches "/". If
      empty, all files with text are read.
    - `columns`: column names by role (columns.py). If empty, they are detected.
    - `encoding`: the encoding of text that is not UTF-8.
    - `learns_all`: train on whole conversations instead of only the answers.
    - `record`: the column whose equal values group rows into one privacy record. If empty, each row
      and each text file is a record.
    - `answers`: the person in a chat whose messages are the training targets.
    - `is_shared`: whether members share this dataset (shared_text.py).
    - `tell`: a progress callback, called about once per second.
    - `report`: the report of the last iteration.
    """

    path: Path
    patterns: tuple[str, ...] = ()
    columns: dict[str, str] = field(default_factory=dict)
    encoding: str | None = None
    learns_all: bool = False
    record: str = ""
    answers: str = ""
    is_shared: bool = False
    tell: ReadProgress | None = None
    report: Report = field(default_factory=Report)

    @classmethod
    def of(cls, source: str, tell: ReadProgress | None = None) -> Self:
        """Parse a path, optionally followed by ?NAME=VALUE&NAME=VALUE with OPTION_NAMES."""
        found = OPTIONS.search(source)
        if found is None:
            return cls(Path(source), tell=tell)
        options = options_of(source)
        if (PROMPT in options) != (COMPLETION in options):
            raise TrainingError(
                f"{source}: prompt and completion must be given together, as "
                "?prompt=NAME&completion=NAME"
            )
        if options.get(LEARN, "answers") not in ("answers", "all"):
            raise TrainingError(
                f'{source}: learn must be "answers" or "all", not "{options[LEARN]}"'
            )
        if options.get(SPLIT, MEMBERS) != MEMBERS:
            raise TrainingError(f'{source}: split must be "members", not "{options[SPLIT]}"')
        return cls(
            Path(source[: found.start()]),
            patterns=tuple(each for each in options.get(FILES, "").split(",") if each),
            columns={name: options[name] for name in PURPOSES if name in options},
            encoding=known_encoding(options[ENCODING]) if ENCODING in options else None,
            learns_all=options.get(LEARN) == "all",
            record=options.get(RECORD, ""),
            answers=options.get(ANSWERS, ""),
            is_shared=SPLIT in options,
            tell=tell,
        )

    @property
    def identity(self) -> tuple[str, ...]:
        """Identifies these documents, apart from the files' content."""
        columns = (f"{purpose}={name}" for purpose, name in self.columns.items())
        more = [self.record, self.answers and f"{ANSWERS}={self.answers}", SPLIT * self.is_shared]
        how = (self.encoding or "", str(self.learns_all), *filter(None, more))
        return (str(self.path.resolve()), *columns, *how, *self.patterns)

    def stamps(self) -> list[tuple[str, int, int]]:
        """Return (path, size in bytes, modification time in ns) of each file."""
        found = []
        for file in self._files():
            try:
                seen = file.stat()
            except OSError as error:
                raise TrainingError(f"{file}: {error.strerror}; check its permissions") from None
            found.append((str(file), seen.st_size, seen.st_mtime_ns))
        return found

    def __iter__(self) -> Iterator[Document]:
        self.report = Report()
        stamps = self.stamps()
        self.report.files = len(stamps)
        reader = FileReader(
            self.columns, self.encoding, self.learns_all, self.record, self.answers, self.report
        )
        if self._is_dataset:
            yield from self._reasoned(self.path, reader.read_dataset(self.path))
            return
        total, before, told = sum(size for _, size, _ in stamps), 0, time.monotonic()
        for name, size, _ in stamps:
            path = Path(name)
            with explained(path), path.open("rb") as file:
                for document in self._reasoned(path, reader.read(path, file)):
                    yield document
                    if self.tell is not None and time.monotonic() - told >= TELL_S:
                        told = time.monotonic()
                        self.tell(before + file.tell(), total)
            before += size

    def _reasoned(self, path: Path, documents: Iterator[Document]) -> Iterator[Document]:
        """Yield the documents of one file.

        An unreadable file is reported as skipped, or raises if the user selected it or its columns.
        """
        has_text, before = False, len(self.report.left_out)
        try:
            for document in documents:
                has_text = has_text or not isinstance(document, str) or not document.isspace()
                yield document
        except Unreadable as error:
            if path == self.path or self.columns or self.record:
                raise TrainingError(f"{path}: {error}") from None
            self.report.left_out[str(path)] = str(error)
            return
        if not has_text and len(self.report.left_out) == before:
            scanned = "; if it is a scan, run OCR on it first" if suffix_of(path) == PDF else ""
            self.report.left_out[str(path)] = f"it contains no text{scanned}"

    @property
    def _is_dataset(self) -> bool:
        return not self.patterns and is_dataset(self.path)

    def _files(self) -> list[Path]:
        try:
            is_directory = self.path.is_dir()
            if not is_directory and not self.path.exists():
                raise TrainingError(
                    f"{self.path} does not exist; the data must be a file, a directory, hub:NAME "
                    "or builtin:I/N"
                )
        except OSError as error:
            raise TrainingError(f"{self.path}: {error.strerror}") from None
        if not is_directory:
            if advice := ADVICE.get(self.path.suffix.lower()):
                raise TrainingError(f"{self.path}: {advice}")
            return [self.path]
        found = [*files_below(self.path)]
        if not self._is_dataset:
            found = [path for path in found if self._is_read(path)]
        if not found:
            which = f" in files that match {' or '.join(self.patterns)}" if self.patterns else ""
            raise TrainingError(
                f"{self.path} contains no text{which}; the supported formats are text files (such "
                "as .txt, .md and .py), .jsonl, .json, .csv and .tsv (also compressed), "
                ".parquet, .xlsx, .docx and .pdf"
            )
        return found

    def matches(self, path: Path) -> bool:
        """Return whether a file in the directory matches the patterns, if there are any."""
        name = path.relative_to(self.path).as_posix()
        return not self.patterns or any(fnmatchcase(name, each) for each in self.patterns)

    def _is_read(self, path: Path) -> bool:
        if not self.matches(path):
            return False
        why = _why_left_out(path, is_named=bool(self.patterns))
        if why:
            self.report.left_out[str(path)] = why
        return not why


def options_of(source: str) -> dict[str, str]:
    """Return the options that follow the path of a data source."""
    found = OPTIONS.search(source)
    return {} if found is None else dict(each.split("=", 1) for each in found[1].split("&"))


def files_below(directory: Path) -> Iterator[Path]:
    """Yield all files that are not hidden, recursively and in sorted order."""

    def refuse(error: OSError) -> None:
        raise TrainingError(f"{error.filename}: {error.strerror}; check its permissions")

    for folder, folders, names in os.walk(directory, onerror=refuse):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        yield from (Path(folder, name) for name in sorted(names) if not name.startswith("."))


def _why_left_out(path: Path, *, is_named: bool) -> str:
    """Return why a file in a directory is skipped, or "" if it is read."""
    suffix = suffix_of(path)
    if suffix in ROWS_AND_OFFICE or TEXT_SUFFIXES.fullmatch(suffix):
        return ""
    if suffix in ADVICE:
        return ADVICE[suffix]
    if suffix and not is_named:
        return f"to read {suffix} files, append ?files=*{suffix} to the data path"
    try:
        return "" if is_text(path) else "not a text file"
    except OSError as error:
        return f"{error.strerror}; check its permissions"


def is_dataset(directory: Path) -> bool:
    """Return whether a directory was written by `save_to_disk` of `datasets`."""
    whole = all((directory / name).is_file() for name in DATASET_FILES)
    return whole or (directory / SPLITS_FILE).is_file()
