"""Durable, atomic file writes: write to a temporary file, sync, rename."""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

TEMPORARY = ".new"


def sync(descriptor: int) -> None:
    """Flush a file to permanent storage. On macOS, `os.fsync` leaves it in the drive's cache."""
    if (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full)
            return
        except OSError as error:
            # Some network file systems lack it.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(descriptor)


def write_durably(
    path: Path, data: bytes | memoryview | Iterator[bytes], *, private: bool = False
) -> None:
    """Write `data` to `path` atomically; it is on disk when this returns.

    Only the owner can read a `private` file. Processes that may write the same file, or empty its
    directory, must take turns with `locked`, because they share the temporary file.
    """
    temporary = path.with_name(path.name + TEMPORARY)
    if private:
        # Created anew, since whoever has opened a file can read it whatever its mode becomes.
        temporary.unlink(missing_ok=True)
        temporary.touch(0o600)
    with temporary.open("wb") as file:
        for piece in data if isinstance(data, Iterator) else [data]:
            file.write(piece)
        file.flush()
        sync(file.fileno())
    settle(temporary, path)


@contextmanager
def locked(directory: Path, how: int = fcntl.LOCK_EX) -> Iterator[None]:
    """Hold a `flock` on a directory; with LOCK_NB, raises BlockingIOError instead of waiting."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, how)
        except BlockingIOError:
            raise
        except OSError:
            # Some network file systems have no locks.
            pass
        yield
    finally:
        os.close(descriptor)


def settle(temporary: Path, path: Path) -> None:
    """Rename a file that is already on disk to its final name, durably."""
    temporary.replace(path)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)
