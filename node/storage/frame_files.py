"""Large deltas as files, which are read a piece at a time instead of being held in memory."""

import os
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from shoal.compression.blob import Blob, LazyBytes, pieces_of, tail
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta
from shoal.node.common.atomic_files import sync, sync_directory

# A smaller delta is stored in the database.
FILE_BYTES_MIN = 192 << 10
_DOWNLOAD = ".part"


class _Reader:
    """Keeps a file open, so that it stays readable after it is deleted."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = os.dup(descriptor)
        weakref.finalize(self, os.close, self._descriptor)

    def __call__(self, offset: int, count: int) -> bytes:
        data = os.pread(self._descriptor, count, offset)
        # One call returns at most 2 GiB.
        return data + self(offset + len(data), count - len(data)) if 0 < len(data) < count else data


class Download(_Reader):
    """A delta that is arriving. Its file is deleted with this object, unless it has been stored."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        super().__init__(file.fileno())
        self.path, self.write = path, file.write
        weakref.finalize(self, path.unlink, missing_ok=True)

    def blob(self) -> Blob:
        """Return what has arrived. A small delta is read, so that it keeps no file open."""
        blob = LazyBytes(self, 0, os.fstat(self._descriptor).st_size)
        return blob if len(blob) >= BLOB_OVERHEAD_BYTES + FILE_BYTES_MIN else blob[:]


def lazy_file(file: BinaryIO) -> LazyBytes:
    """Return the content of an open file, which may then be closed."""
    file.flush()
    return LazyBytes(_Reader(file.fileno()), 0, os.fstat(file.fileno()).st_size)


class FrameFiles:
    """A directory with one file for each delta, named by its id. All methods block."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)
        remove(directory.glob(f"*{_DOWNLOAD}"))

    @contextmanager
    def download(self) -> Iterator[Download]:
        """Open a file that `write` can store without copying it."""
        path = self._directory / f"{os.urandom(16).hex()}{_DOWNLOAD}"
        with path.open("x+b") as file:
            yield Download(path, file)

    def write(self, delta: Delta) -> Delta:
        """Store a delta, and return it with a lazy frame. It is durable after `sync`."""
        path, frame = self._directory / delta.header.id.hex(), delta.frame
        if isinstance(frame, LazyBytes) and isinstance(frame.read, Download):
            # It is gone if it has been stored before.
            with suppress(FileNotFoundError):
                frame.read.path.replace(path)
                return delta
        with path.with_suffix(".new").open("w+b") as file:
            file.write(delta.header.to_bytes() + delta.signature)
            file.writelines(pieces_of(frame) if isinstance(frame, LazyBytes) else (frame,))
            blob = lazy_file(file)
        path.with_suffix(".new").replace(path)
        return replace(delta, frame=tail(blob, BLOB_OVERHEAD_BYTES))

    def sync(self, delta_ids: Iterable[bytes]) -> None:
        """Make these deltas durable."""
        for each in delta_ids:
            with suppress(FileNotFoundError), (self._directory / each.hex()).open("rb") as file:
                sync(file.fileno())
        sync_directory(self._directory)

    def read(self, delta_id: bytes) -> LazyBytes | None:
        """Return a delta's blob, unchecked, or None."""
        try:
            with (self._directory / delta_id.hex()).open("rb") as file:
                return lazy_file(file)
        except FileNotFoundError:
            return None

    def others(self, delta_ids: Iterable[bytes]) -> list[Path]:
        """Return all files except downloads and those of these deltas."""
        names = {each.hex() for each in delta_ids}
        paths = self._directory.iterdir()
        return [each for each in paths if each.name not in names and each.suffix != _DOWNLOAD]


def remove(paths: Iterable[Path]) -> None:
    """Delete files."""
    for path in paths:
        path.unlink(missing_ok=True)


def blob_of(delta: Delta) -> Blob:
    """Return `Delta.to_bytes`, without reading a frame that `Delta.from_bytes` has left lazy."""
    if isinstance(delta.frame, LazyBytes):
        return tail(delta.frame, -BLOB_OVERHEAD_BYTES)
    return delta.to_bytes()
