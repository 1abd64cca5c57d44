"""The checkpoints that this node keeps and serves: complete ones, and old ones in pieces.

    checkpoints/<height>/   the newest, complete
    archive/<height>/       older ones, in pieces (chunk_store.py), each with its full description

A plan (retention.py) marks what may be deleted; it is deleted unless leased (leases.py), since
somebody may be fetching it. A concurrent read never fails, it finds nothing.
"""

import asyncio
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import structlog

from shoal.compression.blob import Blob
from shoal.node.common.counters import Meters
from shoal.node.network.transfer_messages import Description, HeldChunks
from shoal.node.replication.chunk_store import Certify, ChunkDirectory
from shoal.node.replication.leases import WHOLE, Leases
from shoal.node.replication.retention import (
    DELTA_LOG,
    Piece,
    Retention,
    RetentionPlan,
    plan_holdings,
)
from shoal.node.settings.node_settings import Settings
from shoal.node.storage.checkpoint_dirs import best_height, unread

log = structlog.get_logger()

# Old checkpoints that stay complete because somebody fetches them, newest first. The limit bounds
# the disk space that non-members can occupy.
LEASED_MAX = 4

T = TypeVar("T")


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
        self._retention = retention
        self._meters = meters
        self._clock = clock
        self._leases = Leases()
        self._going: set[Piece] = set()
        # The heights that stay complete for a restore: the first in any case, and the second in
        # order, as long as they fit into `restore_bytes`. Called on the event loop.
        self.restorable: Callable[[], tuple[Iterable[int], Iterable[int]]] = lambda: ((), ())

    # --- reading --------------------------------------------------------------------------------

    def whole_heights(self) -> list[int]:
        """Return the heights that are complete here, ascending."""
        return heights_in(self._whole)

    def archived_heights(self) -> list[int]:
        """Return the heights with pieces here, ascending."""
        return heights_in(self._archive)

    def archived(self, height: int) -> ChunkDirectory:
        """Return the directory for the pieces of an old height, which may not exist."""
        return ChunkDirectory(self._archive / str(height), height, self._anchor_bytes)

    def _whole_one(self, height: int) -> ChunkDirectory:
        return ChunkDirectory(self._whole / str(height), height, self._anchor_bytes)

    def _places(self, height: int) -> tuple[ChunkDirectory, ChunkDirectory]:
        """The directories that may contain a height, in the order in which `demote` moves it: if a
        reader misses it in the first, it is already in the second."""
        return self._whole_one(height), self.archived(height)

    def _lease(self, height: int, address: bytes) -> None:
        self._leases.take(height, address, self._clock())

    # --- serving (server.Serving) -----------------------------------------------------------------

    async def describe(self, height: int) -> Description | None:
        """Return the description of a checkpoint (0: the newest complete one), or None."""

        def work() -> Description | None:
            wanted = height or max(self.whole_heights(), default=0)
            return _first(place.description() for place in self._places(wanted))

        described = await asyncio.to_thread(work)
        if described is not None:
            self._lease(described.height, WHOLE)
        return described

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        """Return one chunk, or None if it is not here."""
        self._lease(height, address)

        def work() -> bytes | None:
            return _first(place.read(address) for place in self._places(height))

        data = await asyncio.to_thread(work)
        if data is not None:
            self._meters.pieces["served"] += 1
        return data

    async def delta_log(self, height: int) -> Blob | None:
        """Return a height's delta log, or None if it is not here."""
        self._lease(height, DELTA_LOG)
        return await asyncio.to_thread(_first, (it.deltas() for it in self._places(height)))

    def _delta_log(self, height: int) -> Path | None:
        logs = (place.delta_log for place in self._places(height))
        return next((log for log in logs if log.is_file()), None)

    async def held(self, height: int) -> tuple[HeldChunks, tuple[bytes, ...]] | None:
        """Return the pieces of a height that are here, and all chunk addresses; None: unknown."""

        def work() -> tuple[HeldChunks, tuple[bytes, ...]] | None:
            for place in self._places(height):
                # Before the description, whose presence then confirms that these were here.
                here = place.addresses().difference(going)
                described = place.description()
                if described is not None:
                    log_is_here = self._delta_log(height) is not None and DELTA_LOG not in going
                    return HeldChunks(here, log_is_here), described.addresses
            return None

        # Taken first, since pieces that are being deleted may still be visible above.
        going = {piece.address for piece in self._going if piece.height == height}
        return await asyncio.to_thread(work)

    async def let_go(self, pieces: Collection[Piece], newest: int) -> None:
        """Delete pieces; from the moment of the call they are no longer reported as held."""
        self._going.update(pieces)
        try:
            await asyncio.to_thread(self.sweep, pieces, newest)
        finally:
            self._going.difference_update(pieces)

    # --- mark and sweep (blocks: call it from a thread) -------------------------------------------

    def drop_damaged(self, certify: Certify) -> None:
        """Delete the damaged pieces of old checkpoints, so that a pass fetches them again."""
        for path in damaged_in(self._archive, self._anchor_bytes, certify):
            log.warning("archive.damaged", path=str(path))
            path.unlink(missing_ok=True)

    def _fitting(self, heights: Iterable[int]) -> Iterator[int]:
        """Yield the first of these complete checkpoints that fit into the disk budget together."""
        # Checkpoints share the files of unchanged chunks.
        sizes: dict[int, int] = {}
        for height in dict.fromkeys(heights):
            with suppress(OSError):
                files = map(Path.stat, (self._whole / str(height)).rglob("*"))
                sizes |= {each.st_ino: each.st_size for each in files}
            if sum(sizes.values()) > self._retention.restore_bytes:
                return
            yield height

    def demote(self, newest: int, needed: Iterable[int] = (), useful: Iterable[int] = ()) -> None:
        """Move complete checkpoints that are no longer new to the archive, or delete them, unless
        somebody reads them.

        All pieces of a retained height stay in the archive until the members responsible for them
        confirm that they hold them. `needed` and `useful` are as in `restorable`.
        """
        for folder in (self._whole, self._archive):
            for doomed in folder.glob(".*.gone"):
                shutil.rmtree(doomed, ignore_errors=True)
        retained = set(self.retained(newest))
        kept = {best_height(self._whole.parent), *needed, *self._fitting(useful)}
        leased = []
        # The last one stays however old it is, since a node that is catching up has no other.
        for height in self.whole_heights()[:-1]:
            if height >= self._retention.whole_from(newest) or height in kept:
                continue
            place = self._whole / str(height)
            with unread(place) as free:
                if not free:
                    continue
                if height in retained:
                    self._to_archive(height)
                elif self._leases.held(height, WHOLE, self._clock()):
                    leased.append(height)
                    continue
                self._remove(place)
        for height in leased[:-LEASED_MAX]:
            self._remove(self._whole / str(height))

    def _to_archive(self, height: int) -> None:
        source = self._whole_one(height)
        described = source.description()
        if described is None:
            return
        target = self.archived(height)
        target.describe(described)
        for address in source.addresses() - target.addresses():
            data = source.read(address)
            if data is not None:
                target.write(address, data)
        if source.delta_log.is_file():
            for each in (*source.path.glob("*.delta"), source.delta_log):
                each.replace(target.path / each.name)
        log.info("checkpoint.archived", height=height, chunks=len(described.addresses))

    def retained(self, newest: int) -> list[int]:
        """Return the heights that are kept in pieces once `newest` is committed, ascending."""
        return self._retention.archived(newest)

    def mark(self, newest: int, me: bytes, members: Collection[bytes], r: int) -> RetentionPlan:
        """Plan which pieces in the archive to keep, delete, fetch and hand over."""
        retained = self.retained(newest)
        manifests, held = self.pieces({*self.archived_heights(), *retained})
        pinned = self._retention.pinned
        return plan_holdings(me, members, r, retained, manifests, held, pinned)

    def pieces(self, heights: Collection[int]) -> tuple[dict[int, tuple[bytes, ...]], set[Piece]]:
        """Return the chunk addresses of known old heights, and the pieces on this disk."""
        manifests, held = {}, set()
        for height in heights:
            directory = self.archived(height)
            described = directory.description()
            if described is not None:
                manifests[height] = described.addresses
            held |= {Piece(height, address) for address in directory.addresses()}
            if directory.delta_log.is_file():
                held.add(Piece(height, DELTA_LOG))
        return manifests, held

    def undescribed(self, newest: int) -> list[int]:
        """Return the retained heights without a description here."""
        return [
            height
            for height in self.retained(newest)
            if self.archived(height).description() is None
        ]

    def sweep(self, pieces: Collection[Piece], newest: int) -> None:
        """Delete pieces, and old heights that are no longer retained, unless they are leased."""
        now = self._clock()
        for piece in pieces:
            if self._leases.held(piece.height, piece.address, now):
                continue
            directory = self.archived(piece.height)
            if piece.address == DELTA_LOG:
                directory.delta_log.unlink(missing_ok=True)
            else:
                directory.remove(piece.address)
            self._meters.pieces["dropped"] += 1
        for height in set(self.archived_heights()) - set(self.retained(newest)):
            directory = self.archived(height)
            if not directory.addresses() and not directory.delta_log.is_file():
                self._remove(directory.path)

    def _remove(self, path: Path) -> None:
        """Rename a directory so that nobody finds it, then delete it."""
        doomed = path.with_name(f".{path.name}.gone")
        shutil.rmtree(doomed, ignore_errors=True)
        try:
            path.rename(doomed)
        except FileNotFoundError:
            return
        shutil.rmtree(doomed, ignore_errors=True)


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


def _first(found: Iterable[T | None]) -> T | None:
    return next((each for each in found if each is not None), None)


def heights_in(directory: Path) -> list[int]:
    """Return the heights that have a directory there, ascending."""
    if not directory.is_dir():
        return []
    return sorted(
        int(entry.name)
        for entry in directory.iterdir()
        if entry.is_dir() and entry.name.isascii() and entry.name.isdecimal()
    )


def damaged_in(archive: Path, anchor_bytes: int, certify: Certify) -> list[Path]:
    """Return the damaged files of old checkpoints."""
    heights = heights_in(archive)
    places = [ChunkDirectory(archive / str(each), each, anchor_bytes) for each in heights]
    return [path for place in places for path in place.damaged(certify)]
