"""The checkpoints that this node keeps and serves.

    checkpoints/<height>/     the newest ones, the best one, and those that a restore may need
    archive/<height>/         old ones that this node keeps for the mesh (retention.py)
    archive/.<height>.part/   the chunks of an old one that is being fetched

A fetch is many requests with pauses, from clients that cannot be told apart, so readers cannot be
counted. Instead, each request leases its checkpoint for a while, during which it is not deleted.
"""

import asyncio
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from shoal.compression.blob import Blob
from shoal.node.common.counters import Meters
from shoal.node.network.transfer_messages import Description, HeldChunks
from shoal.node.replication.chunk_store import ChunkDirectory, part_path, parts_in
from shoal.node.replication.retention import Retention
from shoal.node.settings.node_settings import Settings
from shoal.node.storage.checkpoint_dirs import best_height, unread

log = structlog.get_logger()

# Old checkpoints that stay because somebody fetches them, newest first. The limit bounds
# the disk space that non-members can occupy.
LEASED_MAX = 4
# How long a lease lasts after the last request.
QUIET_S = 60.0


class Copy(NamedTuple):
    """An old checkpoint here: the addresses of all its chunks, and whether it has deltas."""

    height: int
    addresses: tuple[bytes, ...]
    has_deltas: bool


class Archive:
    """All checkpoints in a node's directory."""

    def __init__(
        self,
        directory: Path,
        *,
        anchor_bytes: int,
        retention: Retention,
        meters: Meters,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """directory: the node's; anchor_bytes: size of an anchor of this mesh."""
        self._whole = directory / "checkpoints"
        self._archive = directory / "archive"
        self._anchor_bytes = anchor_bytes
        self.retention = retention
        self._meters = meters
        self._clock = clock
        self._leased_until: dict[int, float] = {}
        # By height, the sizes of the files that `_fitting` has last seen, by inode.
        self._sizes: dict[int, dict[int, int]] = {}
        # The heights that stay for a restore: the first in any case, and the second in
        # order, as long as they fit into `restore_bytes`. Called on the event loop.
        self.restorable: Callable[[], tuple[Iterable[int], Iterable[int]]] = lambda: ((), ())

    # --- reading (blocks: call it from a thread) --------------------------------------------------

    def whole_heights(self) -> list[int]:
        """Return the heights in `checkpoints`, ascending."""
        return heights_in(self._whole)

    def part(self, height: int) -> ChunkDirectory:
        """Return the directory into which an old checkpoint is fetched, which may not exist."""
        return ChunkDirectory(part_path(self._archive, height), height, self._anchor_bytes)

    def _places(self, height: int) -> list[ChunkDirectory]:
        """The directories that may contain a height. `demote` moves it from the first to the
        second, so a reader that misses it there finds it here."""
        paths = (folder / str(height) for folder in (self._whole, self._archive))
        return [
            *(ChunkDirectory(it, height, self._anchor_bytes) for it in paths),
            self.part(height),
        ]

    def complete(self, height: int) -> ChunkDirectory | None:
        """Return a checkpoint if all of it is here."""
        return next((each for each in self._places(height)[:2] if each.path.is_dir()), None)

    def copy_of(self, height: int, *, only_archived: bool = False) -> Copy | None:
        """Return what this node has of a checkpoint, if anything."""
        for place in self._places(height)[only_archived:]:
            has_deltas = place.delta_log.is_file()
            if described := place.description():
                return Copy(height, described.addresses, has_deltas)
        return None

    # --- serving (server.Serving) -----------------------------------------------------------------

    async def _lend[T](self, height: int, read: Callable[[ChunkDirectory], T | None]) -> T | None:
        def work() -> T | None:
            return next((it for it in map(read, self._places(height)) if it is not None), None)

        if (found := await asyncio.to_thread(work)) is not None:
            now = self._clock()
            running = {each: until for each, until in self._leased_until.items() if until > now}
            self._leased_until = running | {height: now + QUIET_S}
        return found

    async def describe(self, height: int) -> Description | None:
        """Return the description of a checkpoint (0: the newest one), or None."""
        height = height or max(await asyncio.to_thread(self.whole_heights), default=0)
        return await self._lend(height, lambda place: place.description())

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        """Return one chunk, or None if it is not here."""
        if (data := await self._lend(height, lambda place: place.read(address))) is not None:
            self._meters.pieces["served"] += 1
        return data

    async def delta_log(self, height: int) -> Blob | None:
        """Return a height's delta log, or None if it is not here."""
        return await self._lend(height, lambda place: place.deltas())

    async def held(self, height: int) -> tuple[HeldChunks, tuple[bytes, ...]] | None:
        """Return the pieces of a height that are here, and all chunk addresses; None: unknown."""

        def work() -> tuple[HeldChunks, tuple[bytes, ...]] | None:
            for place in self._places(height):
                # Before the description, whose presence then confirms that these were here.
                here = HeldChunks(place.addresses(), place.delta_log.is_file())
                if described := place.description():
                    return here, described.addresses
            return None

        return await asyncio.to_thread(work)

    # --- deleting ---------------------------------------------------------------------------------

    def _fitting(self, heights: Iterable[int]) -> Iterator[int]:
        """Yield the first of these complete checkpoints that fit into the disk budget together."""
        # Checkpoints share their unchanged files.
        sizes: dict[int, int] = {}
        known, self._sizes = self._sizes, {}
        for height in dict.fromkeys(heights):
            with suppress(OSError):
                files = map(Path.stat, (self._whole / str(height)).rglob("*"))
                self._sizes[height] = known.get(height) or {it.st_ino: it.st_size for it in files}
                sizes |= self._sizes[height]
            if sum(sizes.values()) > self.retention.restore_bytes:
                return
            yield height

    def demote(self, newest: int, needed: Iterable[int] = (), useful: Iterable[int] = ()) -> None:
        """Archive or delete the checkpoints that are no longer new, unless somebody reads them.

        Blocks. An archived one stays until the members responsible for it confirm that they hold
        it. `needed` and `useful` are as in `restorable`.
        """
        retained = self.retention.archived(newest)
        kept = {best_height(self._whole.parent), *needed, *self._fitting(useful)}
        expired = [it for it in heights_in(self._archive) if it not in retained]
        doomed = {height: self._archive / str(height) for height in expired}
        # The last one stays however old it is, since a node that is catching up has no other.
        for height in self.whole_heights()[:-1]:
            if height >= self.retention.whole_from(newest) or height in kept:
                continue
            place, target = self._whole / str(height), self._archive / str(height)
            if height not in retained or target.exists():
                doomed[height] = place
                continue
            with unread(place) as free:
                if free:
                    self._archive.mkdir(exist_ok=True)
                    shutil.move(place, target)
                    log.info("checkpoint.archived", height=height)
        leased = sorted(filter(self._is_leased, doomed))[-LEASED_MAX:]
        for height in doomed.keys() - leased:
            _discard(doomed[height])
        self.empty_trash()

    def drop_parts(self, newest: int) -> None:
        """Delete the unfinished downloads that are no longer needed. Blocks."""
        for height, part in parts_in(self._archive).items():
            if height not in self.retention.archived(newest) or self.complete(height):
                shutil.rmtree(part, ignore_errors=True)

    def _is_leased(self, height: int) -> bool:
        return self._leased_until.get(height, 0.0) > self._clock()

    def let_go(self, height: int) -> bool:
        """Remove a checkpoint from the archive at once; returns False if it is being read."""
        places = [each.path for each in self._places(height)[1:] if each.path.exists()]
        if self._is_leased(height) or not all(map(_discard, places)):
            return False
        self._meters.pieces["dropped"] += 1
        return True

    def empty_trash(self) -> None:
        """Free the space of the checkpoints that have been removed. Blocks."""
        for each in (*self._whole.glob(".*.gone"), *self._archive.glob(".*.gone")):
            shutil.rmtree(each, ignore_errors=True)


def _discard(path: Path) -> bool:
    """Rename a directory so that nobody finds it; returns False if a program is reading it."""
    with suppress(FileNotFoundError), unread(path) as free:
        if not free:
            return False
        path.rename(path.with_name(f".{path.name}.{time.time_ns()}.gone"))
    return True


def retention_of(settings: Settings) -> Retention:
    """The retention policy in these settings."""
    wanted = settings.retention
    return Retention(
        keep_whole=wanted.keep_whole,
        keep_every=wanted.keep_every,
        archived_max=wanted.archived_max,
        pinned=frozenset(wanted.pinned),
        restore_bytes=round(wanted.restore_gb * 1e9),
    )


def open_holdings(settings: Settings, *, anchor_bytes: int, meters: Meters) -> Archive:
    """Open the checkpoints of a node with these settings."""
    return Archive(
        settings.node.directory,
        anchor_bytes=anchor_bytes,
        retention=retention_of(settings),
        meters=meters,
    )


def heights_in(directory: Path) -> list[int]:
    """Return the heights that have a directory there, ascending."""
    if not directory.is_dir():
        return []
    return sorted(
        int(entry.name)
        for entry in directory.iterdir()
        if entry.is_dir() and entry.name.isascii() and entry.name.isdecimal()
    )
