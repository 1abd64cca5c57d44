"""Bytes that may be too large for memory, and are then read a piece at a time."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

PIECE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True, eq=False)
class LazyBytes:
    """`size` bytes from offset `start` on, which `read(offset, count)` returns on demand."""

    read: Callable[[int, int], bytes]
    start: int
    size: int

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> bytes:
        first, end, _ = part.indices(self.size)
        return self.read(self.start + first, max(0, end - first))


Blob: TypeAlias = bytes | LazyBytes


def tail(blob: Blob, offset: int) -> Blob:
    """Return a blob from this offset on, without reading a lazy one."""
    if isinstance(blob, LazyBytes):
        return LazyBytes(blob.read, blob.start + offset, blob.size - offset)
    return blob[offset:]


def pieces_of(blob: Blob, size: int = PIECE_BYTES) -> Iterator[bytes]:
    """Yield a blob in pieces of at most this size."""
    return (blob[start : start + size] for start in range(0, len(blob), size))


def sha256_of(blob: Blob) -> bytes:
    """Return the SHA-256 of a blob."""
    digest = hashlib.sha256()
    for piece in pieces_of(blob) if isinstance(blob, LazyBytes) else (blob,):
        digest.update(piece)
    return digest.digest()
