"""The rows of a node's runs on disk: DIR/runs/000003.jsonl is the third run.

A row is one line of JSON and one write, so a killed process loses at most its last row; readers
skip an incomplete line. The file is locked while its run lasts, which shows that it is active. When
it has ROWS_MAX rows of a kind, the older ones are thinned out evenly, so a long run keeps its shape
and loses details. The oldest files are deleted when there are too many
(docs/design/storage.md).
"""

import errno
import fcntl
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.telemetry.run_events import (
    CheckpointDone,
    Evaluated,
    RoundDone,
    Row,
    RunBegan,
    RunEnded,
    row_from_line,
    row_to_line,
)

FOLDER = "runs"
RUNS_MAX = 64
BYTES_MAX = 64 << 20
# Maximum number of rows of one kind before older ones are removed.
ROWS_MAX = 4096
# Larger files were not written by Shoal and are not read.
FILE_BYTES_MAX = 64 << 20
LINE_BYTES_MAX = 2 << 20


def runs_of(directory: Path) -> list[Path]:
    """The run files in a node's directory, oldest first."""
    return sorted(each for each in (directory / FOLDER).glob("*.jsonl") if each.stem.isdigit())


class RunStore:
    """Writes the rows of one run. For one thread; raises OSError."""

    def __init__(self, directory: Path, run: str, *, rows_max: int = ROWS_MAX) -> None:
        self.path = directory / FOLDER / f"{run}.jsonl"
        self._rows_max = rows_max
        self._file = -1
        self._counts: Counter[str] = Counter()
        self._began: RunBegan | None = None

    def write(self, row: Row) -> None:
        """Append a row atomically."""
        if isinstance(row, RunBegan):
            self._began = row
        if self._file < 0:
            # Created with the first row, and retried if that fails.
            self._file = self._open()
        if not isinstance(row, RunBegan):
            self._append(self._file, row)
        self._counts[row.kind] += 1
        if isinstance(row, RunEnded):
            self.close()
        elif self._counts[row.kind] > self._rows_max:
            # If thinning fails, the next attempt comes after as many more rows.
            self._counts[row.kind] = 0
            self._thin_out()

    def close(self) -> None:
        """Release the file: a run without a last row counts as killed from now on."""
        os.close(self._file)
        self._file = -1

    def _open(self) -> int:
        self.path.parent.mkdir(exist_ok=True)
        _drop_old_runs(self.path.parent)
        file = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            if self._began is not None and os.fstat(file).st_size == 0:
                self._append(file, self._began)
        except OSError:
            os.close(file)
            raise
        return file

    def _append(self, file: int, row: Row) -> None:
        line, size = row_to_line(row), os.fstat(file).st_size
        if os.write(file, line) != len(line):
            os.ftruncate(file, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))

    def _thin_out(self) -> None:
        rows = thinned(list(rows_of(self.path)))
        partial = self.path.with_suffix(".partial")
        new = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o644)
        try:
            fcntl.flock(new, fcntl.LOCK_EX)
            with open(os.dup(new), "wb") as file:
                file.writelines(map(row_to_line, rows))
            partial.replace(self.path)
        except OSError:
            os.close(new)
            partial.unlink(missing_ok=True)
            raise
        os.close(self._file)
        self._file = new
        self._counts = Counter(row.kind for row in rows)


def thinned(rows: list[Row]) -> list[Row]:
    """Remove the rounds and heights that `superfluous` selects, with all their rows."""
    rounds = superfluous(row.round for row in rows if isinstance(row, RoundDone))
    heights = superfluous(row.height for row in rows if isinstance(row, CheckpointDone | Evaluated))
    return [
        row
        for row in rows
        if not (isinstance(row, RoundDone) and row.round in rounds)
        and not (isinstance(row, CheckpointDone | Evaluated) and row.height in heights)
    ]


def superfluous(numbers: Iterable[int]) -> set[int]:
    """Return the rounds or heights to drop from a history that has become too long.

    The newest quarter and the very first number are kept. Of the others at most half remain, and
    they stay evenly spaced when this is repeated.
    """
    known = sorted(set(numbers))
    older = known[: len(known) * 3 // 4]
    gone = set[int]()
    if older:
        apart, kept = 2 * (older[-1] - older[0]) / len(older), older[0]
        for number in older[1:]:
            if number - kept < apart:
                gone.add(number)
            else:
                kept = number
    return gone


def _drop_old_runs(folder: Path) -> None:
    paths = runs_of(folder.parent)
    sizes = {path: path.stat().st_size for path in paths}
    while len(paths) >= RUNS_MAX or (paths and sum(map(sizes.__getitem__, paths)) > BYTES_MAX):
        paths.pop(0).unlink()


# --- reading -------------------------------------------------------------------------------------


@dataclass(slots=True)
class Run:
    """One run, read from its file.

    how: how it ended; "" while it runs, "killed" if the last row is missing.
    """

    path: Path
    began: RunBegan
    rounds: list[RoundDone] = field(default_factory=list)
    checkpoints: list[CheckpointDone] = field(default_factory=list)
    held_out: dict[int, float | None] = field(default_factory=dict)
    # The other metrics of its newest evaluation.
    metrics: dict[str, float] = field(default_factory=dict)
    how: str = ""
    last_s: float = 0.0

    @property
    def running(self) -> bool:
        """Whether its node was running when the file was read."""
        return not self.how


def rows_of(path: Path) -> Iterator[Row]:
    """The valid rows of a file; skips incomplete and unknown lines."""
    with path.open("rb") as file:
        left = os.fstat(file.fileno()).st_size
        while line := file.readline(min(left, LINE_BYTES_MAX)):
            left -= len(line)
            with suppress(ValueError):
                yield row_from_line(line)


def read_run(path: Path) -> Run:
    """Read a run, which may be active; raises UserError if the file is not a run."""
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise UserError(f"{path}: larger than 64 MiB, so it is not a run file")
        # Checked first: if the run ends while the file is read, its last row will be included.
        locked = _is_locked(path)
        rows = list(rows_of(path))
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}; `shoal runs list DIR` lists the runs") from None
    if not rows or not isinstance(rows[0], RunBegan):
        raise UserError(f"{path} is not a run file; `shoal runs list DIR` lists the runs")
    run = Run(path, rows[0])
    for row in rows:
        run.last_s = row.time_s
        match row:
            case RoundDone():
                run.rounds.append(row)
            case CheckpointDone():
                run.checkpoints.append(row)
            case Evaluated():
                run.held_out[row.height], run.metrics = row.held_out_loss, row.metrics
            case RunEnded():
                run.how = row.how
    if not run.how and not locked:
        run.how = "killed"
    return run


def _is_locked(path: Path) -> bool:
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
