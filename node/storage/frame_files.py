"""Large deltas as files, which are read a piece at a time instead of being held in memory."""

import os
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from shoal.compression.blob import Blob, LazyBytes, pieces_of, tail
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta
from shoal.node.common.atomic_files import sync, sync_directory

# A smaller delta is stored in the database.
FILE_BYTES_MIN = 192 << 10


class _Reader:
    """Keeps a file open, so that it stays readable after it is deleted."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = os.dup(descriptor)
        weakref.finalize(self, os.close, self._descriptor)

    def __call__(self, offset: int, count: int) -> bytes:
        data = os.pread(self._descriptor, count, offset)
        # One call returns at most 2 GiB.
        return data + self(offset + len(data), count - len(data)) if 0 < len(data) < count else data


def lazy_file(file: BinaryIO) -> LazyBytes:
    """Return the content of an open file, which may then be closed."""
    file.flush()
    return LazyBytes(_Reader(file.fileno()), 0, os.fstat(file.fileno()).st_size)


class FrameFiles:
    """A directory with one file for each delta, named by its id. All methods block."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)

    def temporary(self) -> BinaryIO:
        """Open a file without a name on the same disk, for a download."""
        return tempfile.TemporaryFile(dir=self._directory)

    def write(self, delta: Delta) -> Delta:
        """Store a delta, and return it with a lazy frame. It is durable after `sync`."""
        path = self._directory / delta.header.id.hex()
        with path.with_suffix(".new").open("w+b") as file:
            file.write(delta.header.to_bytes() + delta.signature)
            frame = delta.frame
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
        """Return all files except those of these deltas."""
        names = {each.hex() for each in delta_ids}
        return [path for path in self._directory.iterdir() if path.name not in names]


def remove(paths: Iterable[Path]) -> None:
    """Delete files."""
    for path in paths:
        path.unlink(missing_ok=True)


def blob_of(delta: Delta) -> Blob:
    """Return `Delta.to_bytes`, without reading a frame that `Delta.from_bytes` has left lazy."""
    if isinstance(delta.frame, LazyBytes):
        return tail(delta.frame, -BLOB_OVERHEAD_BYTES)
    return delta.to_bytes()
