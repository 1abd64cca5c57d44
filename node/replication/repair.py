"""Keeps the right pieces of old checkpoints on this node, after every commit or change of members.

A pass moves old checkpoints to the archive, deletes what is not retained, fetches what this node
should keep, and deletes what belongs elsewhere once the responsible members confirm that they hold
it. Fetches share a rate limit, so that repair does not compete with training for the link. An
incomplete pass is repeated later.

Only the members that rank first for a piece are asked about it, and the next ones if that is not
enough. So a pass contacts a few members for each piece, whatever the size of the mesh.
"""

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Protocol

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.consensus.replica import Replica
from shoal.gossip.chunks.placement import copies, ranking
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.gossip.errors import GossipError
from shoal.gossip.relay.topology import FULL_MESH_MAX
from shoal.node.common.atomic_files import settle, sync
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Signal, Watch, scaled
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.identity.identity import short
from shoal.node.network import transfers
from shoal.node.network.links import Links
from shoal.node.network.transfer_messages import Description, HeldChunks
from shoal.node.replication.archive import Archive
from shoal.node.replication.chunk_store import Certify, sizes_of
from shoal.node.replication.fetch import ChunkFetch
from shoal.node.replication.fetch_plan import FetchSettings
from shoal.node.replication.handover import leaving
from shoal.node.replication.retention import DELTA_LOG, Piece, RetentionPlan, handed_over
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
ASK_TIMEOUT_S = 15.0
ASKED_AT_ONCE = 8
# Committed cuts that stay in the database, for nodes that are behind.
CUTS_KEPT = 64
DELTA_LOG_BYTES_MAX = 1 << 32


@dataclass(frozen=True, slots=True)
class Situation:
    """The inputs of a pass: the newest height here, the members, and the number of copies.

    `linked` holds the members to which this node has a connection already.
    """

    newest: int
    members: frozenset[bytes]
    copies: int
    linked: frozenset[bytes] = frozenset()


# Raises PeerError, GossipError or ConsensusError if a file is not the delta log of a height.
CheckDeltaLog = Callable[[Description, Path], None]
# What members have reported to hold, by height and then by member.
Reported = dict[int, dict[bytes, HeldChunks]]


class Repair:
    """Fetches missing pieces and deletes surplus ones, until cancelled."""

    def __init__(
        self,
        *,
        me: bytes,
        mesh_id: bytes,
        holdings: Archive,
        database: Database,
        meters: Meters,
        situation: Callable[[], Situation],
        stub: "Callable[[bytes], Stub | None]",
        certify: Certify,
        bytes_per_s: float,
        check_delta_log: CheckDeltaLog,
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
        # The pieces that the last pass could not fetch.
        self._missed: frozenset[Piece] = frozenset()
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
        await asyncio.to_thread(self._holdings.drop_damaged, self._certify)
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
        return self._holdings.retained(now.newest), now.members, now.copies

    async def make_pass(self, now: Situation) -> bool:
        """Do everything possible now; returns whether nothing is left to do."""
        await self._demote(now)
        for height in await asyncio.to_thread(self._holdings.undescribed, now.newest):
            await self._learn(height, now)
        plan = await self._mark(now)
        await self._holdings.let_go(plan.drop, now.newest)
        if plan.want or plan.hand_over:
            reported = await self._ask_around(plan, now)
            await self._pull(plan.want, reported)
            await self._hand_over(plan, reported)
            plan = await self._mark(now)
        self._missed = plan.want
        return not (plan.want or plan.hand_over or plan.drop)

    async def _demote(self, now: Situation) -> None:
        await self._database.forget_cuts(now.newest - CUTS_KEPT)
        async with self._archiving:
            needed, useful = self._holdings.restorable()
            await asyncio.to_thread(self._holdings.demote, now.newest, needed, useful)

    async def _mark(self, now: Situation) -> RetentionPlan:
        # Wait for a checkpoint that is being moved to the archive, since its files are not missing.
        async with self._archiving:
            return await asyncio.to_thread(
                self._holdings.mark, now.newest, self._me, now.members, now.copies
            )

    async def _learn(self, height: int, now: Situation) -> None:
        """Fetch the description of an old checkpoint from any member.

        Every member keeps descriptions, so if a few do not have it, the others are not asked.
        """
        ranked = ranking(Piece(height, DELTA_LOG).key, now.members - {self._me})
        linked = [member for member in ranked if member in now.linked]
        for member in dict.fromkeys((*linked[:FULL_MESH_MAX], *ranked[:FULL_MESH_MAX])):
            stub = self._stub(member)
            if stub is None:
                continue
            try:
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    described = await transfers.fetch_description(stub, self._mesh_id, height)
                await asyncio.to_thread(self._certify, described)
            except (TimeoutError, transfers.FetchFailed):
                continue
            except (PeerError, GossipError, ConsensusError) as error:
                self._refuse(member, error)
                continue
            await asyncio.to_thread(self._holdings.archived(height).describe, described)
            return

    def _refuse(self, member: bytes, error: PeerError | GossipError | ConsensusError) -> None:
        self._meters.rejected[error.reason] += 1
        log.warning("repair.refused", peer=short(member), why=str(error))

    async def _ask_around(self, plan: RetentionPlan, now: Situation) -> Reported:
        """Find the holders of the pieces to fetch or hand over, from the top of each ranking."""
        reported: Reported = {piece.height: {} for piece in (*plan.want, *plan.hand_over)}
        manifests = await asyncio.to_thread(self._manifests, sorted(reported))
        wanted = await asyncio.to_thread(_candidates, plan.want, now.members - {self._me})
        candidates = {**wanted, **plan.hand_over}

        def is_settled(piece: Piece) -> bool:
            found = _holders(piece, reported)
            if piece in plan.hand_over:
                return handed_over(plan.hand_over[piece], found, now.copies)
            # After a failed fetch everybody is asked, since the first claims may be false.
            return bool(found) and piece not in self._missed

        asked: dict[bytes, set[int]] = defaultdict(set)
        failed: set[bytes] = set()
        gate = asyncio.Semaphore(ASKED_AT_ONCE)

        async def ask(member: bytes, heights: set[int]) -> None:
            asked[member] |= heights
            async with gate:
                if not await self._ask(member, {h: manifests[h] for h in heights}, reported):
                    failed.add(member)

        depth = now.copies
        while candidates:
            due: dict[bytes, set[int]] = defaultdict(set)
            for piece, ranked in candidates.items():
                for member in ranked[:depth]:
                    if piece.height in manifests and piece.height not in asked[member]:
                        due[member].add(piece.height)
            await asyncio.gather(*(ask(member, due[member]) for member in due.keys() - failed))
            candidates = {
                piece: ranked
                for piece, ranked in candidates.items()
                if len(ranked) > depth and not is_settled(piece)
            }
            depth *= 2
        return reported

    async def _ask(
        self, member: bytes, manifests: Mapping[int, tuple[bytes, ...]], reported: Reported
    ) -> bool:
        """Add what a member holds of these heights to `reported`; returns whether it answered."""
        if (stub := self._stub(member)) is None:
            return False
        for height, addresses in sorted(manifests.items()):
            try:
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    reported[height][member] = await transfers.fetch_holdings(
                        stub, self._mesh_id, height, addresses
                    )
            except transfers.NotHeld:
                continue
            except (TimeoutError, transfers.FetchFailed):
                return False
            except PeerError as error:
                self._refuse(member, error)
                return False
        return True

    def _manifests(self, heights: Iterable[int]) -> dict[int, tuple[bytes, ...]]:
        found = {height: self._holdings.archived(height).description() for height in heights}
        return {height: each.addresses for height, each in found.items() if each is not None}

    async def _pull(
        self, want: Collection[Piece], reported: Mapping[int, Mapping[bytes, HeldChunks]]
    ) -> None:
        by_height: dict[int, set[bytes]] = defaultdict(set)
        for piece in want:
            by_height[piece.height].add(piece.address)
        for height, addresses in sorted(by_height.items()):
            had = {each for held in reported[height].values() for each in held.addresses}
            await self._pull_chunks(height, addresses & had, reported[height])
            if DELTA_LOG in addresses:
                await self._pull_delta_log(height, reported[height])

    async def _pull_chunks(
        self, height: int, wanted: set[bytes], reported: Mapping[bytes, HeldChunks]
    ) -> None:
        directory = self._holdings.archived(height)
        described = directory.description()
        if not wanted or described is None:
            return
        holders = [member for member, held in reported.items() if wanted & held.addresses]
        stubs = {short(member): self._stub(member) for member in holders}
        sizes = {each: size for each, size in sizes_of(described).items() if each in wanted}
        before = self._meters.pieces["fetched"]
        try:
            await ChunkFetch(
                mesh_id=self._mesh_id,
                height=height,
                manifest=described.addresses,
                sizes=sizes,
                holders={name: stub for name, stub in stubs.items() if stub is not None},
                keep=directory.write,
                meters=self._meters,
                settings=self._settings,
                bucket=self._bucket,
                patient=True,
            ).run()
        except transfers.FetchFailed as error:
            log.info("repair.incomplete", height=height, why=str(error))
        pulled = self._meters.pieces["fetched"] - before
        self._meters.pieces["repaired"] += pulled
        log.info("repair.pulled", height=height, chunks=pulled, wanted=len(wanted))

    async def _pull_delta_log(self, height: int, reported: Mapping[bytes, HeldChunks]) -> None:
        directory = self._holdings.archived(height)
        described = directory.description()
        partial = directory.delta_log.with_suffix(".new")
        for member, held in sorted(reported.items()):
            stub = self._stub(member)
            if not held.delta_log or stub is None or described is None:
                continue
            try:
                await self._download_delta_log(stub, height, partial)
                await asyncio.to_thread(self._check_delta_log, described, partial)
                await asyncio.to_thread(settle, partial, directory.delta_log)
            except transfers.FetchFailed as error:
                log.info("repair.incomplete", height=height, why=str(error))
            except (PeerError, GossipError, ConsensusError) as error:
                self._refuse(member, error)
            else:
                self._meters.pieces["repaired"] += 1
                return
            finally:
                partial.unlink(missing_ok=True)

    async def _download_delta_log(self, stub: "Stub", height: int, partial: Path) -> None:
        loop = asyncio.get_running_loop()
        with partial.open("wb") as file:
            await transfers.fetch_delta_log(
                stub, self._mesh_id, height, file.write, limit_bytes=DELTA_LOG_BYTES_MAX
            )
            size = file.tell()
            await asyncio.to_thread(_flush, file)
        self._meters.received_bytes["bulk"] += size
        await asyncio.sleep(self._bucket.take(size, loop.time()))

    async def _hand_over(
        self, plan: RetentionPlan, reported: Mapping[int, Mapping[bytes, HeldChunks]]
    ) -> None:
        """Delete the pieces that enough responsible members confirm to hold."""
        # Read again, since members may have announced their leaving since the plan was made.
        now = self._situation()
        gone = set()
        for piece, above in plan.hand_over.items():
            confirmed = [member for member in _holders(piece, reported) if member in now.members]
            if handed_over(above, confirmed, now.copies):
                gone.add(piece)
        await self._holdings.let_go(gone, now.newest)


def _holders(piece: Piece, reported: Mapping[int, Mapping[bytes, HeldChunks]]) -> list[bytes]:
    return [
        member
        for member, held in reported[piece.height].items()
        if (held.delta_log if piece.address == DELTA_LOG else piece.address in held.addresses)
    ]


def _candidates(wanted: Iterable[Piece], others: Collection[bytes]) -> dict[Piece, Sequence[bytes]]:
    return {piece: ranking(piece.key, others) for piece in wanted}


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
    since a piece is only deleted when enough members confirm that they hold it."""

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
    settings: RetentionSettings,
    detection: Detection,
) -> Repair:
    """Return the repair task of a running node."""

    def situation() -> Situation:
        members = frozenset(replica.ledger.members).difference(detection.lost, leaving(links))
        r = copies(replica.validators.faults)
        return Situation(model.height, members, r, frozenset(links.connected))

    def stub(member: bytes) -> "Stub | None":
        known = None if member in detection.dead else replica.ledger.members.get(member)
        return links.stub(member, known.address) if known is not None else None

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
    )
