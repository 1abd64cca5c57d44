"""A node's deltas: in its database, and the newest small ones also in memory.

Each is read again for a neighbour and twice for its cut. In a large mesh, writing each one at once
would cost as much as applying it, so other members' deltas may stay in memory. If the node is
killed, it downloads them again. Only validators then keep the deltas of older cuts for nodes that
are behind. Every member still writes a cut's deltas into its checkpoint.

The large updates of exact rounds are in files (frame_files.py), with only their headers in the
database.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from shoal.compression.blob import Blob
from shoal.gossip.delta import (
    BLOB_OVERHEAD_BYTES,
    HEADER_BYTES,
    Delta,
    DeltaHeader,
    DeltaKey,
    DeltaReference,
)
from shoal.gossip.errors import DeltaError
from shoal.node.storage.database import Database, StoredDelta
from shoal.node.storage.frame_files import FILE_BYTES_MIN, FrameFiles, blob_of, remove

RECENT_BYTES = 6 << 20
# A delta counts with this much more than its frame, for its header and its objects.
ENTRY_BYTES = 1 << 10
# Larger ones would displace each other before they are needed.
LARGEST_BYTES = RECENT_BYTES // 32
# Heights for which settled deltas stay on disk, for nodes that are behind.
RETAINED_HEIGHTS = 8
# The same for files. A node that is further behind downloads less by fetching a checkpoint.
RETAINED_FILE_HEIGHTS = 4


class DeltaStore:
    """A write-back cache in front of the database; the oldest entry is dropped first."""

    def __init__(
        self, database: Database, parse: Callable[[Blob], Delta], files: FrameFiles | None = None
    ) -> None:
        self._database, self._parse, self.files = database, parse, files
        # The recent deltas whose files have been checked, and those that are not durable yet.
        self._filed: dict[bytes, Delta] = {}
        self._unsynced: set[bytes] = set()
        # The rows of those that the database does not list yet.
        self._unlisted: list[StoredDelta] = []
        self._filing = asyncio.Lock()
        self._recent: dict[DeltaKey, Delta] = {}
        self._bytes = 0
        # The recent deltas that are not in the database, by id.
        self._unwritten: dict[bytes, Delta] = {}
        # The deltas of the last cut that were only in memory, which its checkpoint still needs.
        self._last_cut: dict[bytes, Delta] = {}

    async def put(self, delta: Delta, *, own: bool = False, may_wait: bool = False) -> None:
        """Store a delta. An own one is durable on return."""
        header = delta.header
        if self.files is not None and len(delta.frame) >= FILE_BYTES_MIN:
            return await self._put_file(self.files, delta, own=own, may_wait=may_wait)
        fits = len(delta.frame) <= LARGEST_BYTES
        if own or not (may_wait and fits) or header.key in self._recent:
            await self._database.put_deltas(_rows([delta]), own=own)
        else:
            self._unwritten[header.id] = delta
        if fits and header.key not in self._recent:
            self._recent[header.key] = delta
            self._bytes += len(delta.frame) + ENTRY_BYTES
        while self._bytes > RECENT_BYTES:
            oldest = self._recent.pop(next(iter(self._recent)))
            self._bytes -= len(oldest.frame) + ENTRY_BYTES
            if oldest.header.id in self._unwritten:
                await self.flush()

    async def _put_file(
        self, files: FrameFiles, delta: Delta, *, own: bool, may_wait: bool
    ) -> None:
        header = delta.header

        def write() -> Delta:
            filed = files.write(delta)
            if own:
                files.sync([filed])
            return filed

        async with self._filing:
            if header.id not in self._filed:
                self._filed[header.id] = await asyncio.to_thread(write)
                self._unsynced.update(() if own else [header.id])
            row = StoredDelta(*header.reference, header.height, header.to_bytes() + delta.signature)
            if may_wait and not own:
                self._unlisted.append(row)
            else:
                await self._database.put_deltas([row], own=own)

    async def _list_files(self) -> None:
        rows, self._unlisted = self._unlisted, []
        if rows:
            await self._database.put_deltas(rows)

    async def remove_old_files(self) -> None:
        """Delete the files of deltas that are no longer in the database."""
        if self.files is not None:
            async with self._filing:
                await self._list_files()
                old = self.files.others(await self._database.delta_ids())
            await asyncio.to_thread(remove, old)

    async def flush(self) -> None:
        """Write all deltas to the database, where any later query finds them."""
        await self._list_files()
        waiting, self._unwritten = self._unwritten, {}
        if waiting:
            await self._database.put_deltas(_rows(waiting.values()))

    async def sync(self) -> None:
        """Make all deltas durable."""
        await self.flush()
        if self.files is not None and (unsynced := self._unsynced & self._filed.keys()):
            await asyncio.to_thread(self.files.sync, [self._filed[id] for id in unsynced])
            self._unsynced.difference_update(unsynced)
        await self._database.sync()

    async def settle(self, delta_ids: Iterable[bytes], height: int, *, retain: bool) -> None:
        """Record that the cut of `height` has included these deltas or let them expire.

        Without `retain`, those that are only in memory are never written to the database.
        """
        await self._list_files()
        written, self._last_cut = [], {}
        for each in delta_ids:
            if (delta := self._unwritten.pop(each, None)) is None:
                written.append(each)
            else:
                self._last_cut[each] = delta
        new = _rows(self._last_cut.values() if retain else ())
        retained = RETAINED_HEIGHTS if self.files is None else RETAINED_FILE_HEIGHTS
        await self._database.settle_deltas(written, height, height - retained, new)
        # Each holds an open file.
        self._filed = {id: it for id, it in self._filed.items() if it.header.height >= height - 2}
        self._unsynced.intersection_update(self._filed)

    async def blobs(self, references: Sequence[DeltaReference]) -> list[Blob | None]:
        """Return deltas as bytes, with None for each that is missing."""
        found = await self._find(references)
        return [blob_of(each) if isinstance(each, Delta) else each for each in found]

    async def load(self, references: Sequence[DeltaReference]) -> list[Delta | None]:
        """Return deltas, with None for each that is missing."""
        found = await self._find(references)

        def parse() -> list[Delta | None]:
            # Each blob is released once it is parsed, because a cut may be large.
            taken = (found.pop() for _ in references)
            return [self._parse(it) if isinstance(it, bytes) else it for it in taken][::-1]

        # In a thread, because parsing hashes the whole delta.
        has_blobs = any(isinstance(each, bytes) for each in found)
        return await asyncio.to_thread(parse) if has_blobs else parse()

    async def newest_header(self, member: bytes) -> bytes:
        """Return the header and signature of a member's newest delta, or b""."""
        await self._list_files()
        held = (*self._recent.values(), *self._last_cut.values())
        own = [each.to_bytes() for each in held if each.header.sender == member]
        stored = await self._database.newest_delta(member, BLOB_OVERHEAD_BYTES)
        newest = max(filter(None, (stored, *own)), key=_sequence, default=b"")
        return newest[:BLOB_OVERHEAD_BYTES]

    async def _find(self, references: Sequence[DeltaReference]) -> list[Delta | bytes | None]:
        cached = [*map(self.cached, references)]
        others = [each for each, delta in zip(references, cached, strict=True) if delta is None]
        if others:
            await self._list_files()
        blobs = iter(await self._database.get_deltas(others) if others else ())
        return [delta or await self._whole(next(blobs)) for delta in cached]

    async def _whole(self, row: bytes | None) -> Delta | bytes | None:
        """Return a row of the database, or the delta in its file; None if that is damaged."""
        if self.files is None or row is None or len(row) > BLOB_OVERHEAD_BYTES:
            return row
        delta_id = DeltaHeader.from_bytes(row[:HEADER_BYTES]).id
        if delta_id not in self._filed and (blob := self.files.read(delta_id)) is not None:
            with suppress(DeltaError):
                self._filed[delta_id] = await asyncio.to_thread(self._parse, blob)
        return self._filed.get(delta_id)

    async def unsettled(self) -> list[Blob]:
        """Return the stored deltas that no cut has settled, by member and sequence."""
        found = [await self._whole(each.blob) for each in await self._database.unsettled_deltas()]
        return [blob_of(each) if isinstance(each, Delta) else each for each in found if each]

    def cached(self, reference: DeltaReference) -> Delta | None:
        """Return a delta if it is in memory. An empty id matches any delta with that number."""
        delta = self._recent.get(reference.key) or self._last_cut.get(reference.delta_id)
        delta = delta or self._filed.get(reference.delta_id)
        return delta if delta and reference.delta_id in (b"", delta.header.id) else None


def _sequence(blob: bytes) -> int:
    return DeltaHeader.from_bytes(blob[:HEADER_BYTES]).sequence


def _rows(deltas: Iterable[Delta]) -> Iterable[StoredDelta]:
    """Lazy, so that only one more copy of a delta is in memory at a time."""
    return (
        StoredDelta(*each.header.reference, each.header.height, each.to_bytes()) for each in deltas
    )
