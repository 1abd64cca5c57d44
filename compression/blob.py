"""Bytes that may be too large for memory, and are then read a piece at a time."""

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

PIECE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True, eq=False)
class LazyBytes:
    """`size` bytes from offset `start` on, which `read(offset, count)` returns on demand."""

    read: Callable[[int, int], bytes]
    start: int
    size: int
    # An offset, and the SHA-256 of the bytes from there to the end, if that is known already.
    hashed: tuple[int, bytes] | None = None

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> bytes:
        first, end, _ = part.indices(self.size)
        return self.read(self.start + first, max(0, end - first))


type Blob = bytes | LazyBytes


def tail(blob: Blob, offset: int) -> Blob:
    """Return a blob from this offset on, without reading a lazy one."""
    if isinstance(blob, LazyBytes):
        return LazyBytes(blob.read, blob.start + offset, blob.size - offset, blob.hashed)
    return blob[offset:]


def joined(parts: Sequence[Blob]) -> LazyBytes:
    """Return blobs one after the other, without reading them."""
    starts = [*accumulate(map(len, parts), initial=0)]

    def read(offset: int, count: int) -> bytes:
        end = offset + count
        numbers = range(bisect_right(starts, offset) - 1, bisect_right(starts, end, hi=len(parts)))
        return b"".join(parts[n][max(0, offset - starts[n]) : end - starts[n]] for n in numbers)

    return LazyBytes(read, 0, starts[-1])


def pieces_of(blob: Blob, size: int = PIECE_BYTES) -> Iterator[bytes]:
    """Yield a blob in pieces of at most this size."""
    return (blob[start : start + size] for start in range(0, len(blob), size))


def sha256_of(blob: Blob) -> bytes:
    """Return the SHA-256 of a blob."""
    if isinstance(blob, LazyBytes) and blob.hashed and blob.hashed[0] == blob.start:
        return blob.hashed[1]
    digest = hashlib.sha256()
    for piece in pieces_of(blob) if isinstance(blob, LazyBytes) else (blob,):
        digest.update(piece)
    return digest.digest()
