"""Keeps the right old checkpoints on this node, after every commit or change of members.

A pass archives or deletes old checkpoints, fetches those that this node should keep, and deletes
those that belong elsewhere once the responsible members confirm that they hold them. Fetches share
a rate limit, so that repair does not compete with training for the link. An incomplete pass is
repeated later.

The members that rank first for a checkpoint are asked about it, and the next ones only if that is
not enough. So a pass usually contacts a few members, whatever the size of the mesh.
"""

import asyncio
import math
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Protocol

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.consensus.replica import Replica
from shoal.gossip.chunks.placement import copies
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.gossip.errors import GossipError
from shoal.node.common.atomic_files import settle, sync
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Signal, Watch, scaled
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.identity.identity import short
from shoal.node.network import transfers
from shoal.node.network.links import Links
from shoal.node.network.transfer_messages import Description
from shoal.node.replication.archive import Archive
from shoal.node.replication.chunk_store import Certify, ChunkDirectory
from shoal.node.replication.fetch import descriptions, fill
from shoal.node.replication.fetch_plan import FetchSettings
from shoal.node.replication.handover import confirmed, leaving
from shoal.node.replication.retention import keepers, outranking
from shoal.node.settings.node_settings import RetentionSettings
from shoal.node.storage.database import Database

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub

log = structlog.get_logger()

# Old checkpoints are moved this long after a new one was written.
DEMOTE_AFTER_S = 1.0
# A pass follows a change after a random delay in this range, scaled to the size of the mesh. Then a
# burst of joins causes few passes, and the members do not all ask the same holders at once.
SETTLE_S, SETTLE_MAX_S = (0.5, 2.0), 30.0
# No signal tells that a member has been dead for long, or that its farewell has expired.
LOOK_S = 15.0
AGAIN_S = 30.0
AGAIN_MAX_S = 600.0
# Committed cuts that stay in the database, for nodes that are behind.
CUTS_KEPT = 64
DELTA_LOG_BYTES_MAX = 1 << 32


@dataclass(frozen=True, slots=True)
class Situation:
    """The inputs of a pass: the newest height here, the members, and the number of copies."""

    newest: int
    members: frozenset[bytes]
    copies: int


# Raises PeerError, GossipError or ConsensusError if a file is not the delta log of a height.
CheckDeltaLog = Callable[[Description, Path], None]
# Writes a checkpoint to the archive from its chunks.
Complete = Callable[[ChunkDirectory], None]


class Repair:
    """Fetches missing checkpoints and deletes surplus ones, until cancelled."""

    def __init__(
        self,
        *,
        me: bytes,
        mesh_id: bytes,
        holdings: Archive,
        database: Database,
        meters: Meters,
        situation: Callable[[], Situation],
        stub: Callable[[bytes], Stub | None],
        certify: Certify,
        bytes_per_s: float,
        check_delta_log: CheckDeltaLog,
        complete: Complete,
    ) -> None:
        """situation: returns the current one; stub: a client for a member, None if its address is
        unknown; certify: see fetch.fetch_checkpoint; bytes_per_s: rate limit of fetches."""
        self._me = me
        self._mesh_id = mesh_id
        self._holdings = holdings
        self._database = database
        self._meters = meters
        self._situation = situation
        self._stub = stub
        self._certify = certify
        self._check_delta_log = check_delta_log
        self._archiving = asyncio.Lock()
        self._complete = complete
        self._bucket = TokenBucket(bytes_per_s)
        # One request at a time, with timeouts that allow for the rate limit.
        self._settings = FetchSettings(
            parallel=1, total=2, stall_s=10.0 + 4 * CHUNK_BYTES / bytes_per_s
        )

    async def run(self, written: Signal, *changes: Signal) -> None:
        """Follow commits, and make a pass after each change and while something is missing.

        Args:
            written: Notified when a checkpoint has been written.
            changes: Notified when the members may have changed.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_commits(Watch(written)))
            group.create_task(self._keep_passing(Watch(written, *changes)))

    async def _follow_commits(self, watch: Watch) -> None:
        # A separate task: a pass may wait long for the rate limit, while commits continue.
        while True:
            await self._demote(self._situation())
            await watch.wait(settle_s=DEMOTE_AFTER_S)

    async def _keep_passing(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        done: object = None
        again_at, again_s = 0.0, AGAIN_S
        while True:
            if self._basis(now := self._situation()) != done:
                delay_s = min(scaled(random.uniform(*SETTLE_S), len(now.members)), SETTLE_MAX_S)
                await asyncio.sleep(delay_s)
                now = self._situation()
                done, again_at, again_s = self._basis(now), 0.0, AGAIN_S
            if loop.time() >= again_at:
                complete = await self.make_pass(now)
                again_at = math.inf if complete else loop.time() + again_s
                again_s = min(2 * again_s, AGAIN_MAX_S)
            await watch.wait(min(LOOK_S, again_at - loop.time()))

    def _basis(self, now: Situation) -> object:
        """Return the inputs of a plan. Most commits change none of them."""
        return self._holdings.retention.archived(now.newest), now.members, now.copies

    async def make_pass(self, now: Situation) -> bool:
        """Do everything possible now; returns whether nothing is left to do."""
        await self._demote(now)
        retention, done = self._holdings.retention, []
        for height in retention.archived(now.newest):
            above = outranking(self._me, height, now.members)
            if height in retention.pinned or (self._me in now.members and len(above) < now.copies):
                done.append(await self._obtain(height, now))
            else:
                done.append(await self._hand_over(height, above, now.copies))
        await asyncio.to_thread(self._holdings.drop_parts, now.newest)
        return all(done)

    async def _demote(self, now: Situation) -> None:
        await self._database.forget_cuts(now.newest - CUTS_KEPT)
        async with self._archiving:
            needed, useful = self._holdings.restorable()
            await asyncio.to_thread(self._holdings.demote, now.newest, needed, useful)

    def _clients(self, members: Sequence[bytes], count: int) -> Iterator[dict[bytes, Stub]]:
        """Yield clients of the members that can be asked, for `count` members at a time."""
        for first in range(0, max(1, len(members)), count):
            yield {it: stub for it in members[first : first + count] if (stub := self._stub(it))}

    async def _hand_over(self, height: int, above: Sequence[bytes], copies: int) -> bool:
        """Delete a checkpoint if enough members confirm to hold it; returns whether it is gone."""
        own = await asyncio.to_thread(self._holdings.copy_of, height, only_archived=True)
        if own is None:
            # It may be kept for a restore, and enter the archive later.
            return await asyncio.to_thread(self._holdings.complete, height) is None
        holders: set[bytes] = set()
        for stubs in self._clients(above, copies):
            asking = (confirmed(stub, self._mesh_id, [own]) for stub in stubs.values())
            holders.update(compress(stubs, await asyncio.gather(*asking)))
            async with self._archiving:
                # Read again, since members may have announced their leaving in the meantime.
                now = self._situation()
                if len(holders & now.members) >= now.copies:
                    is_gone = self._holdings.let_go(height)
                    await asyncio.to_thread(self._holdings.empty_trash)
                    return is_gone
        return False

    async def _obtain(self, height: int, now: Situation) -> bool:
        """Fetch what is missing of a checkpoint; returns whether all of it is here now."""
        # Lazy, since most passes have nothing to fetch.
        clients = partial(self._clients, keepers(height, now.members - {self._me}), now.copies)
        if await self._here(height) is None:
            for stubs in clients():
                if await self._pull(height, stubs):
                    break
        if (place := await self._here(height)) is None:
            return False
        return place.delta_log.exists() or await self._pull_deltas(place, clients())

    async def _here(self, height: int) -> ChunkDirectory | None:
        async with self._archiving:
            return await asyncio.to_thread(self._holdings.complete, height)

    async def _pull(self, height: int, stubs: Mapping[bytes, Stub]) -> bool:
        """Fetch the chunks that these members have; returns whether that completes a checkpoint."""
        part, holders = self._holdings.part(height), {short(it): stubs[it] for it in stubs}
        mesh_id, meters = self._mesh_id, self._meters
        if (described := await asyncio.to_thread(self._certified, part)) is None:
            found = await descriptions(
                mesh_id, holders, height, self._certify, meters, required=False
            )
            if (described := next(iter(found.values()), None)) is None:
                return False
        try:
            await fill(part, described, mesh_id, holders, meters, self._settings, self._bucket)
            async with self._archiving:
                await asyncio.to_thread(self._complete, part)
        except (transfers.FetchFailed, PeerError) as error:
            log.info("repair.incomplete", height=height, why=str(error))
            return False
        meters.pieces["repaired"] += len(described.addresses)
        log.info("repair.pulled", height=height, chunks=len(described.addresses))
        return True

    def _certified(self, place: ChunkDirectory) -> Description | None:
        with suppress(PeerError, GossipError, ConsensusError):
            if described := place.description():
                self._certify(described)
                return described
        return None

    async def _pull_deltas(
        self, place: ChunkDirectory, clients: Iterator[dict[bytes, Stub]]
    ) -> bool:
        """Add its deltas to a checkpoint; returns whether a member had them."""
        if (described := await asyncio.to_thread(place.description)) is None:
            return False
        arriving = place.path.with_name(".deltas.new")
        for member, stub in (each for stubs in clients for each in stubs.items()):
            try:
                await self._download_deltas(stub, place.height, arriving)
                await asyncio.to_thread(self._check_delta_log, described, arriving)
                await asyncio.to_thread(settle, arriving, place.delta_log)
            except (transfers.FetchFailed, FileNotFoundError) as error:
                log.debug("repair.incomplete", height=place.height, why=str(error))
            except (PeerError, GossipError, ConsensusError) as error:
                self._meters.rejected[error.reason] += 1
                log.warning("repair.refused", peer=short(member), why=str(error))
            else:
                self._meters.pieces["repaired"] += 1
                return True
            finally:
                arriving.unlink(missing_ok=True)
        return False

    async def _download_deltas(self, stub: Stub, height: int, path: Path) -> None:
        with path.open("wb") as file:
            size = await transfers.fetch_delta_log(
                stub, self._mesh_id, height, file.write, limit_bytes=DELTA_LOG_BYTES_MAX
            )
            await asyncio.to_thread(_flush, file)
        self._meters.received_bytes["bulk"] += size
        await asyncio.sleep(self._bucket.take(size, asyncio.get_running_loop().time()))


def _flush(file: BinaryIO) -> None:
    file.flush()
    sync(file.fileno())


class Model(Protocol):
    """The shared model of the node."""

    @property
    def height(self) -> int:
        """The newest committed height whose anchor is here."""


class Detection(Protocol):
    """Which members are away. Nodes may disagree: that causes extra copies, never missing ones,
    since a checkpoint is only deleted when enough members confirm that they hold it."""

    @property
    def dead(self) -> Collection[bytes]:
        """Members not to ask."""

    @property
    def lost(self) -> Collection[bytes]:
        """Members that others stand in for."""


def repair_of_node(
    *,
    me: bytes,
    holdings: Archive,
    database: Database,
    meters: Meters,
    links: Links,
    replica: Replica,
    model: Model,
    certify: Certify,
    check_delta_log: CheckDeltaLog,
    complete: Complete,
    settings: RetentionSettings,
    detection: Detection,
) -> Repair:
    """Return the repair task of a running node."""

    def situation() -> Situation:
        members = frozenset(replica.ledger.members).difference(detection.lost, leaving(links))
        r = copies(replica.validators.faults)
        return Situation(model.height, members, r)

    def stub(member: bytes) -> Stub | None:
        known = None if member in detection.dead else replica.ledger.members.get(member)
        return links.stub(member, known.address, is_bulk=True) if known is not None else None

    return Repair(
        me=me,
        mesh_id=replica.validators.mesh_id,
        holdings=holdings,
        database=database,
        meters=meters,
        situation=situation,
        stub=stub,
        certify=certify,
        bytes_per_s=settings.repair_bytes_per_s,
        check_delta_log=check_delta_log,
        complete=complete,
    )
