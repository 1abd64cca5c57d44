"""Large deltas in files, which are read a piece at a time instead of being held in memory.

The largest have a file each, named by their id, which a checkpoint links instead of copying it. The
others are appended to a pack, so that one fsync makes any number of them durable.
"""

import hashlib
import os
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shoal.compression.blob import Blob, LazyBytes, pieces_of, tail
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, HEADER_BYTES, Delta, DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.node.common.atomic_files import sync, sync_directory

# A smaller delta is stored in the database.
FILE_BYTES_MIN = 192 << 10
# Below this, copying a delta costs less than an fsync of its own.
OWN_FILE_BYTES_MIN = 2 << 20
PACK_BYTES = 16 << 20
_DOWNLOAD, _PACK = ".part", ".pack"


class _File:
    """An open file, which stays readable after it is deleted. Calling it reads a range."""

    def __init__(self, path: Path, *, is_new: bool = False) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL if is_new else os.O_RDONLY
        self.path, self._descriptor = path, os.open(path, flags, 0o666)
        weakref.finalize(self, os.close, self._descriptor)
        self.size, self._synced = os.fstat(self._descriptor).st_size, 0
        self.has_durable_name = not is_new

    def __call__(self, offset: int, count: int) -> bytes:
        data = os.pread(self._descriptor, count, offset)
        # One call returns at most 2 GiB.
        return data + self(offset + len(data), count - len(data)) if 0 < len(data) < count else data

    def append(self, pieces: Iterable[bytes]) -> LazyBytes:
        """Write at the end, and return what was written. The next call overwrites a failed one."""
        start = self.size
        with open(self._descriptor, "r+b", closefd=False) as file:
            file.seek(start)
            file.writelines(pieces)
            end = file.tell()
        self.size = end
        return LazyBytes(self, start, end - start)

    def sync(self) -> None:
        """Make the content durable, unless it is already."""
        if self._synced != (size := self.size):
            sync(self._descriptor)
            self._synced = size


def _temporary(directory: Path) -> _File:
    """Return a new file, which is deleted with the object unless it has been renamed."""
    file = _File(directory / f"{os.urandom(16).hex()}{_DOWNLOAD}", is_new=True)
    weakref.finalize(file, file.path.unlink, missing_ok=True)
    return file


class Download:
    """A delta that is arriving. A large one goes to a file, and is hashed on the way."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._waiting, self._hash = directory, bytearray(), hashlib.sha256()
        self._file: _File | None = None

    def write(self, data: bytes) -> None:
        """Add the next bytes."""
        if self._file:
            self._hash.update(data)
            self._file.append([data])
            return
        self._waiting += data
        if len(self._waiting) >= OWN_FILE_BYTES_MIN:
            data, self._waiting = bytes(self._waiting), bytearray()
            self._file = _temporary(self._directory)
            self._hash.update(memoryview(data)[BLOB_OVERHEAD_BYTES:])
            self._file.append([data])

    def blob(self) -> Blob:
        """Return what has arrived."""
        if not self._file:
            return bytes(self._waiting)
        hashed = BLOB_OVERHEAD_BYTES, self._hash.digest()
        return LazyBytes(self._file, 0, self._file.size, hashed)


def lazy_file(path: Path) -> LazyBytes:
    """Return the content of a file, which may then be deleted."""
    file = _File(path)
    return LazyBytes(file, 0, file.size)


def link_durably(blob: Blob, path: Path) -> bool:
    """Give another name to the file of a delta; returns False if it has no file of its own."""
    file = blob.read if isinstance(blob, LazyBytes) else None
    if not isinstance(file, _File) or file.size != len(blob) or file.path.suffix == _PACK:
        return False
    try:
        path.hardlink_to(file.path)
    except OSError:
        return False
    file.sync()
    return True


class FrameFiles:
    """A directory of deltas. All methods block; `sync` may run beside the others."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)
        remove(directory.glob(f"*{_DOWNLOAD}"))
        packs = sorted(directory.glob(f"*{_PACK}"))
        self._packed = {id: blob for pack in packs for id, blob in _unpacked(lazy_file(pack))}
        self._pack: _File | None = None

    def download(self) -> Download:
        """Return a place for a delta that `write` can store without copying a large one."""
        return Download(self._directory)

    def write(self, delta: Delta) -> Delta:
        """Store a delta, and return it with a lazy frame. It is durable after `sync`."""
        frame, front = delta.frame, delta.header.to_bytes() + delta.signature
        pieces = (piece for part in (front, frame) for piece in _whole_or_pieces(part))
        if len(front) + len(frame) < OWN_FILE_BYTES_MIN:
            if self._pack is None or self._pack.size >= PACK_BYTES:
                self._pack = _File(self._directory / f"{time.time_ns()}{_PACK}", is_new=True)
            file = self._pack
            blob = self._packed[delta.header.id] = file.append(pieces)
        else:
            source = frame.read if isinstance(frame, LazyBytes) else None
            if isinstance(source, _File) and source.path.suffix == _DOWNLOAD:
                file = source
            else:
                file = _temporary(self._directory)
                file.append(pieces)
            file.path = file.path.replace(self._directory / delta.header.id.hex())
            blob = LazyBytes(file, 0, file.size)
        return replace(delta, frame=tail(blob, BLOB_OVERHEAD_BYTES))

    def sync(self, deltas: Iterable[Delta]) -> None:
        """Make deltas durable that `write` has returned."""
        readers = {each.frame.read for each in deltas if isinstance(each.frame, LazyBytes)}
        files = [each for each in readers if isinstance(each, _File)]
        for file in files:
            file.sync()
        if not all(file.has_durable_name for file in files):
            sync_directory(self._directory)
        for file in files:
            file.has_durable_name = True

    def read(self, delta_id: bytes) -> LazyBytes | None:
        """Return a delta's blob, unchecked, or None."""
        with suppress(FileNotFoundError):
            return self._packed.get(delta_id) or lazy_file(self._directory / delta_id.hex())
        return None

    def others(self, delta_ids: Iterable[bytes]) -> list[Path]:
        """Forget all deltas but these, and return the files that are no longer needed."""
        ids = set(delta_ids)
        self._packed = {id: blob for id, blob in self._packed.items() if id in ids}
        packs = {self._pack, *(blob.read for blob in self._packed.values())}
        names = {id.hex() for id in ids} | {it.path.name for it in packs if isinstance(it, _File)}
        paths = self._directory.iterdir()
        return [each for each in paths if each.name not in names and each.suffix != _DOWNLOAD]


def _whole_or_pieces(blob: Blob) -> Iterable[bytes]:
    return pieces_of(blob) if isinstance(blob, LazyBytes) else (blob,)


def _unpacked(pack: LazyBytes) -> Iterator[tuple[bytes, LazyBytes]]:
    """Yield the deltas in a pack with their ids, up to the first that a crash has lost."""
    start = 0
    with suppress(DeltaError):
        while start + BLOB_OVERHEAD_BYTES <= len(pack):
            header = DeltaHeader.from_bytes(pack[start : start + HEADER_BYTES])
            if header.frame_bytes < FILE_BYTES_MIN:
                return
            size = BLOB_OVERHEAD_BYTES + header.frame_bytes
            yield header.id, LazyBytes(pack.read, start, size)
            start += size


def remove(paths: Iterable[Path]) -> None:
    """Delete files."""
    for path in paths:
        path.unlink(missing_ok=True)


def blob_of(delta: Delta) -> Blob:
    """Return `Delta.to_bytes`, without reading a frame that `Delta.from_bytes` has left lazy."""
    if isinstance(delta.frame, LazyBytes):
        return tail(delta.frame, -BLOB_OVERHEAD_BYTES)
    return delta.to_bytes()
