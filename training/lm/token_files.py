"""A cache of tokenised data in memory-mapped files, shared by processes with the same data.

An entry is a directory. train.bin and held_out.bin hold the tokens in order (little-endian).
train.marks and held_out.marks hold one byte per token if the data has marks (encoding.py).
train.owners holds an id per document if the data is shared or grouped by record (data.py).
about.json holds the sizes. The entry's name is a hash of everything that determines the tokens. It
is written as NAME.new and renamed once it is on disk, so an entry with its final name is complete.

The writing process locks train.bin, so that a second one waits and then reuses the result.
Processes that have mapped it lock it too, so that it is not deleted. The system releases locks when
a process exits, which identifies the leftovers of a killed process.
"""

import errno
import fcntl
import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np
import numpy.typing as npt

from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.lm.encoding import DocumentEncoder, Marks
from shoal.training.lm.summary import Summary
from shoal.training.lm.tokenizer import Tokens

# Change this when documents are split, held out or joined differently.
FORMAT = 3
# Maximum size of tokens in memory.
MEMORY_BYTES = 64 << 20
HALVES = ("train", "held_out")
FILES = ("train.bin", "held_out.bin", "train.marks", "held_out.marks")
OWNERS = "train.owners"
ABOUT = "about.json"
NEW = ".new"
TYPES = ("|u1", "<u2", "<u4")
# Data that takes longer than this to tokenise is cached too, to speed up the next start.
SLOW_S = 2.0
# Entries are removed after UNUSED_DAYS_MAX days without use, or when ENTRIES_MAX newer ones exist.
UNUSED_DAYS_MAX = 30
ENTRIES_MAX = 32
# Seconds between checks while waiting for another process.
WAIT_S = 0.2
Owners = npt.NDArray[np.uint64]


@dataclass(frozen=True, slots=True)
class Split:
    """The training tokens, the validation tokens, and the largest token id in either."""

    train: Tokens
    held_out: Tokens
    largest: int
    # The marks of both splits (encoding.py); None for a continuous stream of text.
    marks: tuple[Marks, Marks] | None = None
    summary: Summary = field(default_factory=Summary)
    # An id for each training document, as in Corpus.
    owners: Owners | None = None


class BuiltMeanwhile(Exception):
    """Another process has written the same tokens while this one waited for it."""


class Entry:
    """The cache entry of one source, which may not exist."""

    def __init__(self, cache: Path, name: str) -> None:
        self.cache = cache
        self.path = cache / name

    @classmethod
    def of(cls, documents: FileDocuments, encoder: DocumentEncoder, cache: Path) -> Self:
        """Return the cache entry for these documents' tokens; raises TrainingError if the documents
        cannot be read."""
        source = [FORMAT, *documents.identity, encoder.identity]
        # The first part identifies the source, so that its outdated entries can be found.
        return cls(cache, f"{_digest(source)}-{_digest(documents.stamps())}")

    def open(self) -> Split | None:
        """Map the tokens (read only); None if they are missing or incomplete.

        The mapping stays valid, even if the entry is removed.
        """
        try:
            about = json.loads((self.path / ABOUT).read_bytes())
            kind = np.dtype(TYPES[TYPES.index(about["type"])])
            train, held_out = (
                self._mapped(f"{half}.bin", kind, int(about[half])) for half in HALVES
            )
            marks = None
            if about["marked"]:
                of_train, of_held_out = (
                    self._mapped(f"{half}.marks", np.dtype(np.uint8), int(about[half]))
                    for half in HALVES
                )
                marks = of_train, of_held_out
            largest = int(about["largest"])
            summary = Summary.from_json(about["summary"])
            owned = about.get("owners")
            owners = None if owned is None else self._mapped(OWNERS, np.dtype("<u8"), int(owned))
        except (OSError, ValueError, KeyError, TypeError):
            return None
        with suppress(OSError):
            os.utime(self.path / ABOUT)
        return Split(train, held_out, largest, marks, summary, owners)

    def _mapped(self, name: str, kind: np.dtype[Any], count: int) -> Any:
        with (self.path / name).open("rb") as file:
            if os.fstat(file.fileno()).st_size != count * kind.itemsize:
                raise ValueError("incomplete")
            # The mapping duplicates the descriptor and so keeps the lock. Some network disks have
            # no locks.
            with suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_SH)
            return np.memmap(file, kind, mode="r", shape=(count,))

    def remove(self) -> None:
        """Remove the entry, unless a process has it mapped."""
        with suppress(OSError), (self.path / "train.bin").open("r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(self.path)


class Spool:
    """Collects training and held-out tokens, in memory up to a limit, then in files."""

    def __init__(self, entry: Entry | None = None, bound: int = MEMORY_BYTES) -> None:
        """Spill to `entry` beyond `bound` bytes. If `entry` is None, everything stays in memory."""
        self._entry = entry
        self._bound = bound
        self._began = time.monotonic()
        self._files: list[BinaryIO] = []
        self.restart(marked=False)

    def restart(self, *, marked: bool) -> None:
        """Drop all tokens. marked: keep marks from now on."""
        self.marked = marked
        self.counts = [0, 0]
        self._largest = 0
        self._type = ""
        # The tokens of both splits, then their marks, in the order of the files.
        self._waiting: tuple[list[Any], ...] = ([], [], [], [])
        self._owners: list[int] = []
        self._bytes = 0
        for file in self._files:
            file.truncate(0)

    def add(
        self, tokens: Tokens, marks: Marks, *, held_out: bool, owner: int | None = None
    ) -> None:
        """Append a document to one of the splits.

        `owner` is its id, which all documents or none must have. Raises BuiltMeanwhile, and
        TrainingError if writing fails.
        """
        if not len(tokens):
            return
        if owner is not None and not held_out:
            self._owners.append(owner)
        self.counts[held_out] += len(tokens)
        self._largest = max(self._largest, int(tokens.max()))
        self._type = tokens.dtype.newbyteorder("<").str
        self._waiting[held_out].append(tokens)
        self._bytes += tokens.nbytes
        if self.marked:
            self._waiting[2 + held_out].append(marks)
            self._bytes += marks.nbytes
        if self._entry is not None and self._bytes > self._bound:
            with _explained(self._entry):
                self._write(self._entry)

    def finish(self, summary: Summary) -> Split:
        """Return the tokens. Neither split may be empty. Raises TrainingError."""
        is_slow = time.monotonic() - self._began > SLOW_S
        if self._entry is None or not (self._files or is_slow):
            train, held_out, *marks = (_joined(parts) for parts in self._waiting)
            of_both = (marks[0], marks[1]) if self.marked else None
            return Split(train, held_out, self._largest, of_both, summary, self._numbers())
        with _explained(self._entry):
            self._write(self._entry)
            for file in self._files:
                file.flush()
                os.fsync(file.fileno())
            about = dict(zip(HALVES, self.counts, strict=True), type=self._type)
            about |= {"largest": self._largest, "marked": self.marked}
            if (owners := self._numbers()) is not None:
                with (_new(self._entry) / OWNERS).open("wb") as file:
                    file.write(owners.astype("<u8").tobytes())
                    file.flush()
                    os.fsync(file.fileno())
                about["owners"] = len(owners)
            _publish(self._entry, {**about, "summary": summary.to_json()})
        # Downgrade the lock without a gap in which the entry could be removed.
        fcntl.flock(self._files[0], fcntl.LOCK_SH)
        found = self._entry.open()
        self.close()
        if found is None:
            raise TrainingError(f"cannot read the new token cache {self._entry.path}; try again")
        _tidy(self._entry)
        return found

    def _numbers(self) -> Owners | None:
        return np.array(self._owners, np.uint64) if self._owners else None

    def close(self) -> None:
        """Close the files, and delete them if they are incomplete."""
        if self._files and self._entry is not None:
            new = _new(self._entry)
            if _is_at(self._files[0], new / "train.bin"):
                shutil.rmtree(new, ignore_errors=True)
        for file in self._files:
            # A failed write would fail again on closing.
            with suppress(OSError):
                file.close()
        self._files = []

    def _write(self, entry: Entry) -> None:
        if not self._files:
            self._files.append(_locked(entry))
            self._files[0].truncate(0)
            if entry.open() is not None:
                raise BuiltMeanwhile
        for name in FILES[len(self._files) : len(FILES) if self.marked else 2]:
            self._files.append((_new(entry) / name).open("ab"))
            self._files[-1].truncate(0)
        for file, parts in zip(self._files, self._waiting, strict=False):
            for part in parts:
                kind = part.dtype if part.dtype == np.uint8 else self._type
                file.write(part.astype(kind, copy=False).data)
            parts.clear()
        self._bytes = 0


def _locked(entry: Entry) -> BinaryIO:
    """Open the file that locks an entry for writing; waits while another process has it.

    Raises BuiltMeanwhile if that process has finished the entry.
    """
    path = _new(entry) / "train.bin"
    while True:
        if entry.open() is not None:
            raise BuiltMeanwhile
        # Tokens are as confidential as their text.
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Another process may rename or remove the directory at any time.
        with suppress(FileNotFoundError):
            file = path.open("ab")
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if _is_at(file, path):
                    return file
            except BlockingIOError:
                time.sleep(WAIT_S)
            file.close()


def _publish(entry: Entry, about: dict[str, Any]) -> None:
    new = _new(entry)
    with (new / ABOUT).open("w", encoding="utf-8") as file:
        json.dump(about, file)
        file.flush()
        os.fsync(file.fileno())
    _synchronise(new)
    # An existing entry is unreadable, otherwise this one would not be written.
    shutil.rmtree(entry.path, ignore_errors=True)
    new.rename(entry.path)
    _synchronise(entry.cache)


def _tidy(entry: Entry) -> None:
    """Remove outdated tokens of this source, entries that were not used for long, and leftovers of
    killed processes."""
    source, others = entry.path.name.split("-")[0], []
    for path in entry.cache.glob("*-*"):
        if path.suffix == NEW or path.name.startswith(source):
            if path != entry.path:
                Entry(entry.cache, path.name).remove()
            continue
        with suppress(OSError):
            others.append(((path / ABOUT).stat().st_mtime, path.name))
    oldest = time.time() - UNUSED_DAYS_MAX * 86400
    for position, (opened, name) in enumerate(sorted(others, reverse=True), start=1):
        if opened < oldest or position >= ENTRIES_MAX:
            Entry(entry.cache, name).remove()


@contextmanager
def _explained(entry: Entry) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        elsewhere = "set token_cache under [train] to a directory on "
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            elsewhere = f"free some disk space, or {elsewhere}a larger disk"
        else:
            elsewhere += "this machine's own disk that can be written to"
        raise TrainingError(
            f"cannot write tokens to {entry.cache}: {error.strerror}; {elsewhere}"
        ) from None


def _new(entry: Entry) -> Path:
    return entry.path.with_name(entry.path.name + NEW)


def _is_at(file: BinaryIO, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _joined(parts: list[Tokens]) -> Tokens:
    return np.concatenate(parts) if parts else np.zeros(0, dtype=np.uint8)


def _synchronise(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _digest(content: object) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:20]
