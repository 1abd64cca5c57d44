"""A site's memory of what it has answered, which outlasts its jobs and the paths of its data.

Each job has one JSON file. It lists the *parts* that were disclosed: the columns that were summed,
and each row's cell. Those arrays are stored once each, under their hashes.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import zstandard

from shoal.analysis.errors import AnalysisError
from shoal.analysis.json_form import JsonForm
from shoal.tables.errors import TableError
from shoal.tables.table import Integers

ARRAYS = "arrays"
# The subject of a part that counts rows.
ROWS = "(rows)"


@dataclass(frozen=True)
class Part(JsonForm):
    """Sums of some columns over cells of rows. Column names are in lower case."""

    kind: str
    subjects: tuple[str, ...]
    # The columns that decide a row's cell.
    context: tuple[str, ...]
    # A checksum of the filters and the derived variables among them.
    selection: int
    cells: str
    # For the operator.
    text: str


@dataclass(frozen=True)
class DisclosedSums(JsonForm):
    """What one job has disclosed of one table."""

    job: str
    name: str = ""
    dataset: str = ""
    time: str = ""
    analysis: str = ""
    # The names of the job's sites by their ids, and whether each site's own sums were hidden.
    sites: dict[str, str] = field(default_factory=dict)
    is_secure: bool = False
    fingerprint: str = ""
    # A hash of each cell, by which rows are recognised in a changed table, and each row's person.
    columns: dict[str, str] = field(default_factory=dict)
    people: str = ""
    parts: tuple[Part, ...] = ()
    # The jobs that it was compared with.
    earlier: tuple[str, ...] = ()
    # When the operator ended the comparisons with it. Only the log shows it from then on.
    forgotten: str = ""


class Shelf:
    """The files of a memory. `write` is durable and atomic, and `lock` excludes other processes."""

    def __init__(
        self,
        directory: Path,
        write: Callable[[Path, bytes], object] = Path.write_bytes,
        lock: Callable[[Path], AbstractContextManager[Any]] = nullcontext,
    ) -> None:
        self.directory, self._write, self._lock = directory, write, lock

    def disclosures(self) -> list[DisclosedSums]:
        """Return the disclosures that new analyses are compared with; raises TableError."""
        return [each for each in self.log() if not each.forgotten]

    def log(self) -> list[DisclosedSums]:
        """Return all disclosures, oldest first; raises TableError."""
        found = []
        for path in self.directory.glob("*.json"):
            try:
                found.append(DisclosedSums.from_json(json.loads(path.read_bytes())))
            except (AnalysisError, ValueError) as error:
                raise _damaged(path, error) from None
        return sorted(found, key=lambda each: (each.time, each.job))

    def locked(self) -> AbstractContextManager[Any]:
        """Create the directory, and keep other processes from changing it."""
        (self.directory / ARRAYS).mkdir(mode=0o700, parents=True, exist_ok=True)
        return self._lock(self.directory)

    def keep(self, disclosure: DisclosedSums, arrays: Mapping[str, bytes]) -> None:
        """Store a disclosure and its new arrays, within `locked`."""
        for name, content in arrays.items():
            if not (path := self.directory / ARRAYS / name).exists():
                self._write(path, zstandard.compress(content, 1))
        self._write(
            self.directory / f"{disclosure.job}.json", json.dumps(disclosure.to_json()).encode()
        )

    def array(self, name: str) -> bytes:
        """Return an array; raises TableError."""
        path = self.directory / ARRAYS / name
        try:
            return zstandard.decompress(path.read_bytes())
        except (OSError, zstandard.ZstdError) as error:
            raise _damaged(path, error) from None

    def forget(self, disclosure: DisclosedSums, time: str) -> None:
        """Mark a disclosure as forgotten, and delete the arrays that no other one needs."""
        with self.locked():
            self.keep(replace(disclosure, forgotten=time), {})
            needed = {name for each in self.disclosures() for name in _arrays_of(each)}
            for path in (self.directory / ARRAYS).iterdir():
                if path.name not in needed:
                    path.unlink()


def _arrays_of(disclosure: DisclosedSums) -> Iterator[str]:
    yield from (*disclosure.columns.values(), disclosure.people)
    yield from (each.cells for each in disclosure.parts)


def _damaged(path: Path, error: object) -> TableError:
    fault = "the site's record of earlier analyses is damaged"
    return TableError(fault, f"{fault}: {path}: {error}; restore it from a backup")


class Memory:
    """The memory as one job sees it. Without a shelf, it knows only that job.

    `parties` has each site's party by its id.
    """

    def __init__(
        self, shelf: Shelf | None, own: DisclosedSums, parties: Mapping[str, object] | None = None
    ) -> None:
        self._shelf, self.own, self.parties = shelf, own, parties or {}
        self._arrays: dict[str, bytes] = {}
        self._unsaved: dict[str, bytes] = {}
        self._saved = 0

    @cached_property
    def earlier(self) -> Sequence[DisclosedSums]:
        """The disclosures before this job. A job that starts again must see the same ones."""
        found = {each.job: each for each in self._shelf.disclosures()} if self._shelf else {}
        if again := found.pop(self.own.job, None):
            self._saved = len(again.parts)
            return [found[each] for each in again.earlier if each in found]
        return [*found.values()]

    def put(self, values: Integers) -> str:
        """Return the name under which an array will be stored."""
        kind = np.min_scalar_type(-1 - int(np.abs(values).max(initial=0))).newbyteorder("<")
        content = values.astype(kind).tobytes()
        name = f"{hashlib.sha256(content).hexdigest()[:32]}.i{kind.itemsize}"
        if name not in self._arrays:
            self._arrays[name] = self._unsaved[name] = content
        return name

    def get(self, name: str) -> Integers:
        """Return an array."""
        if name not in self._arrays:
            assert self._shelf, "a job's own arrays are in memory"
            self._arrays[name] = self._shelf.array(name)
        return np.frombuffer(self._arrays[name], f"<{name.rpartition('.')[2]}").astype(np.int64)

    def add(self, part: Part) -> None:
        """Note a part. `save` must follow before its sums leave the site."""
        self.own = replace(self.own, parts=(*self.own.parts, part))

    def save(self) -> None:
        """Store the new parts; raises TableError if another job has used their columns since."""
        known = [each.job for each in self.earlier]
        if self._shelf is None or len(self.own.parts) <= self._saved:
            return
        with self._shelf.locked():
            for each in self._shelf.disclosures():
                if (
                    each.job not in (*known, self.own.job)
                    and each.columns.keys() & self.own.columns
                ):
                    raise TableError(f"job {each.name} ran in the meantime; propose this one again")
            self._shelf.keep(replace(self.own, earlier=tuple(known)), self._unsaved)
        self._unsaved, self._saved = {}, len(self.own.parts)
