"""The shared model on this node: the committed anchor, the live one, and the deltas between them.

The mesh's aggregation rule (aggregation/rules/) does the arithmetic; this module adds storage,
threads and locking. The live anchor changes on one thread, so the event loop never waits for it and
changes never overlap. Cuts are computed on another, so that they do not delay this node's own
deltas. A lock serialises adding deltas and committing cuts.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import structlog

from shoal.aggregation.rules.mesh_parameters import MeshParameters, most_kept_per_chunk
from shoal.aggregation.rules.outer_step import STRATEGY_FAILED
from shoal.aggregation.rules.restoring import restored_conditions, restored_outcome, source_of
from shoal.aggregation.rules.rule import Change, Cut, Earlier, Outcome, Roster, Rule, Tally
from shoal.compression.blob import Blob, LazyBytes
from shoal.compression.codec import SparseDelta
from shoal.compression.frame import FrameError
from shoal.consensus.ledger.records import Checkpoint, parse_operation
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import Delta, DeltaHeader, DeltaReference
from shoal.gossip.errors import DeltaError, GossipError
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.relay.topology import is_large
from shoal.gossip.schema import ModelSchema
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import verify
from shoal.node.member.calls import MissingDeltas
from shoal.node.storage.certified_checkpoint import cut_of
from shoal.node.storage.database import Database
from shoal.node.storage.delta_store import DeltaStore
from shoal.node.storage.frame_files import FrameFiles
from shoal.recipe.next_round import is_warming_up, round_parameters
from shoal.recipe.run_plan import RunPlan

log = structlog.get_logger()

# Maximum size of deltas that wait for their height to be committed here; others are fetched
# again later.
WAITING_BYTES_MAX = 64 << 20
# Those that are stored as files are limited to this many of each member instead.
WAITING_FILES_MAX = 4
# A sparse delta of up to this size takes about a millisecond to add, and handing it to a thread and
# back would add half as much again.
INLINE_BYTES = 128 << 10


class _CachedOutcome(NamedTuple):
    key: tuple[bytes, ...]
    basis: Roster | Conditions
    outcome: Outcome


def _not_stored(height: int) -> SettledState:
    raise FileNotFoundError(height)


def _from_disk[T](read: Callable[[int], T], height: int) -> T:
    try:
        return read(height)
    except (OSError, PeerError) as error:
        raise GossipError("unreadable", f"checkpoint {height} cannot be read: {error}") from None


class SharedModel:
    """The anchors, conditions and deltas of one mesh."""

    def __init__(
        self,
        *,
        me: bytes,
        mesh_id: bytes,
        rule: Rule,
        mesh: Callable[[], MeshParameters],
        committed: Anchor,
        settled: SettledState,
        database: Database,
        read_anchor: Callable[[int], Anchor],
        read_settled: Callable[[int], SettledState] = _not_stored,
        run_plan: RunPlan = RunPlan(),  # noqa: B008 - it is immutable
        inline_bytes: int = 0,
        files: FrameFiles | None = None,
    ) -> None:
        """Take ownership of `committed`, which becomes the live anchor and is changed in place.

        `read_anchor` loads the anchor of a height from disk and raises OSError, GossipError or
        PeerError, and `read_settled` likewise its settled state. While frames cannot exceed
        `inline_bytes`, deltas are added on the event loop whenever the model's thread is idle.
        `files` stores large deltas.
        """
        self.mesh_id = mesh_id
        self.mesh = mesh
        self.rule = rule
        self.run_plan = run_plan
        # As in this node's newest RoundPlan, because shorter rounds change when a cut is due.
        self.short_steps = 0
        self.index = DeltaIndex(mesh_id, settled)
        self.tally = rule.tally(me, self.index, committed)
        self._database = database
        self._read_anchor, self._read_settled = read_anchor, read_settled
        # The committed anchor, kept until it is on disk.
        self._unwritten: Anchor | None = None
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="model")
        self._inline_bytes = inline_bytes if rule.is_open else 0
        # Secure aggregation has its cryptography to do, however small the model is.
        is_plain = rule.is_exact and not rule.is_masked
        self._is_tiny = is_plain and 4 * committed.schema.layout.total <= inline_bytes
        # The newest work that was queued on that thread.
        self._queued: asyncio.Future[Any] | None = None
        self._cut_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="cuts")
        self._lock, self._candidate_lock = asyncio.Lock(), asyncio.Lock()
        # The candidate that is being computed, with an event for the end of that computation.
        self._checking: dict[tuple[DeltaReference, ...], asyncio.Event] = {}
        self._changed, self._committed = asyncio.Condition(), asyncio.Event()
        self._waiting: dict[bytes, Delta] = {}
        self.deltas = DeltaStore(database, self._parse_own, files)
        # What went wrong in the newest exact round, for the status.
        self.problems: Sequence[str] = ()
        # Whether this node has computed a candidate, as only validators do.
        self._attests = False
        self._cuts: Earlier = {}
        # Only the newest, since each holds a whole anchor.
        self._last_outcome: _CachedOutcome | None = None
        # The index before the newest cut that was applied here, without pending deltas.
        self.base = DeltaIndex(mesh_id, settled)
        # Deltas added to the live anchor since the start, and those removed as no cut included
        # them.
        self.applied = self.late = 0
        # Each is called for every delta that becomes pending, whatever its origin.
        self.on_pending: list[Callable[[DeltaHeader], None]] = []
        # Each is called on the model's thread, right after a change of the live anchor.
        self.on_anchor_change: list[Callable[[Change], None]] = []

    @property
    def live(self) -> Anchor:
        """The committed anchor plus the pending deltas."""
        return self.tally.live

    @property
    def schema(self) -> ModelSchema:
        """The model's tensors."""
        return self.live.schema

    @property
    def height(self) -> int:
        """The newest committed height whose anchor is here."""
        return self.index.height

    @property
    def conditions(self) -> Conditions:
        """The current conditions: those of the newest committed height."""
        return self.index.conditions(self.height)

    @property
    def tokens(self) -> int:
        """Tokens that all members have trained the live anchor on."""
        return self.conditions.tokens + sum(header.tokens for header in self.tally.updates())

    @property
    def has_updates(self) -> bool:
        """Whether a checkpoint is still to come even if the run has ended."""
        return bool(self.tally.updates()) and not self.rule.is_exact

    def has_committed(self, tokens: int) -> bool:
        """Whether the newest checkpoint has been trained on at least this many tokens."""
        return self.conditions.tokens >= tokens and self.tally.is_applied()

    @property
    def is_warming_up(self) -> bool:
        """Whether rounds are shorter and batches smaller, until the first checkpoint."""
        conditions = self.conditions
        return is_warming_up(
            self.mesh(), len(conditions.members), conditions.tokens, self.short_steps
        )

    @property
    def mesh_now(self) -> MeshParameters:
        """The mesh parameters of this node's current rounds."""
        return round_parameters(
            self.mesh(),
            len(self.conditions.members),
            self.short_steps,
            self.is_warming_up,
            is_secure=not self.rule.is_open,
        )

    @property
    def frame_bytes_max(self) -> int:
        """The maximum size of frames that are valid now or after the next commit."""
        upcoming = most_kept_per_chunk(self.mesh())
        kept = max(
            upcoming,
            *(conditions.kept_per_chunk for conditions in self.index.settled.recent_conditions),
        )
        return self.rule.frame_bytes_max(kept)

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the model's thread, after whatever is queued there."""
        self._queued = future = asyncio.get_running_loop().run_in_executor(self._thread, work)
        result = await future
        if self._queued is future:
            self._queued = None
        return result

    async def compute_briefly[T](self, work: Callable[[], T]) -> T:
        """Like `compute`, for work in memory that a tiny model does faster than a thread starts."""
        return await (self._compute_inline if self._is_tiny else self.compute)(work)

    def _is_small(self, header: DeltaHeader) -> bool:
        # The density bounds the work, whereas a small frame may expand to many values.
        return header.frame_bytes <= self._inline_bytes and (
            self.rule.frame_bytes_max(self.conditions.kept_per_chunk) <= self._inline_bytes
        )

    def _is_note(self, header: DeltaHeader) -> bool:
        """Whether this is one of the many messages of a sliced round that hold no words."""
        return self.rule.is_sliced and header.frame_bytes <= INLINE_BYTES

    async def _compute_inline[T](self, work: Callable[[], T]) -> T:
        """Like `compute`, but without the thread if that is idle."""
        return work() if self._queued is None else await self.compute(work)

    async def wait_until_member(self, member: bytes) -> None:
        """Wait until the conditions include `member`, so that its deltas count."""
        async with self._changed:
            await self._changed.wait_for(lambda: member in self.conditions.members)

    async def wait_for_change(self) -> None:
        """Wait until a delta was added or a cut committed."""
        async with self._changed:
            await self._changed.wait()

    async def wait_for_commit(self) -> None:
        """Wait until a cut was committed."""
        await self._committed.wait()

    async def pending_counts(self, members: Iterable[bytes]) -> dict[bytes, int]:
        """Return how many uncommitted deltas of each of these members the live anchor includes."""
        # The index counts a delta before it is applied; both happen under the lock.
        async with self._lock:
            return {member: self.index.pending_of(member) for member in members}

    async def newest_sequences(self) -> dict[bytes, int]:
        """Return the number of each member's newest delta that the live anchor includes."""
        async with self._lock:
            settled, pending = self.index.settled, (each.key for each in self.index.pending())
            return dict(sorted([*settled.floors, *settled.included, *pending]))

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    # --- deltas -------------------------------------------------------------------------------

    def parse(self, blob: Blob) -> Delta:
        """Parse a delta; raises DeltaError."""
        return Delta.from_bytes(blob, frame_bytes_max=self.frame_bytes_max)

    async def add(
        self, delta: Delta, *, own: bool = False, sparse: SparseDelta | None = None
    ) -> bool:
        """Check a delta, store it and add it to the live anchor.

        `sparse` is its decoded content, if this node has just encoded it. Returns False if the
        delta is already pending or must wait for a height that is not committed here. Raises
        GossipError or FrameError if its sender is at fault.
        """
        header = delta.header
        if header.mesh_id == self.mesh_id and header.height > self.height:
            await self._keep_waiting(delta)
            return False
        is_small = self._is_small(header)
        compute = self._compute_inline if is_small else self.compute_briefly
        # Small deltas arrive in batches, and decoding one evicts everything else from the CPU
        # cache. So each yields between stages: all are checked, then added, then reported.
        is_staged = is_small and sparse is None
        is_note = self._is_note(header)
        if is_staged:
            decode = await compute(lambda: self.rule.check(delta, self.index))
            await asyncio.sleep(0)
            opened = await compute(decode)
        else:
            opener = self._compute_inline if is_note else compute
            opened = await opener(lambda: self.rule.open(delta, self.index, sparse))
        async with self._lock:
            if not self.index.admit(header):
                return False
            # A node can download the messages of a sliced round again.
            may_wait = self.rule.is_sliced or is_large(len(self.conditions.members))
            await self.deltas.put(delta, own=own, may_wait=may_wait)
            await compute(lambda: self._emit_changes(self.tally.add(opened)))
        if is_staged:
            await asyncio.sleep(0)
        self.applied += 1
        for watcher in self.on_pending:
            watcher(header)
        await self._notify()
        return True

    async def change_slices(self, change: Callable[[Tally], None]) -> None:
        """Change the tally of sliced rounds, and notify waiters."""
        async with self._lock:
            await self._compute_inline(lambda: change(self.tally))
        await self._notify()

    async def blob(self, reference: DeltaReference) -> Blob | None:
        """Return a stored delta, or the slice of this node's update whose hash is in its place."""
        if (words := self.tally.offered.get(reference.delta_id)) is not None:
            return LazyBytes(lambda at, count: bytes(words[at : at + count]), 0, len(words))
        return (await self.deltas.blobs([reference]))[0]

    def _emit_changes(self, changes: Sequence[Change]) -> None:
        for change in changes:
            for listener in self.on_anchor_change:
                listener(change)

    async def keep(self, delta: Delta) -> None:
        """Store a signed delta without adding it: a conflicting one, or one in a peer's cut."""
        await self.compute(lambda: delta.require_signature(verify))
        await self.deltas.put(delta)

    async def _keep_waiting(self, delta: Delta) -> None:
        if delta.header.height > self.height + 1 + self.index.settled.staleness:
            raise DeltaError(
                "future",
                f"the delta refers to checkpoint {delta.header.height}, which this node has not "
                "reached",
            )
        compute = self._compute_inline if self._is_note(delta.header) else self.compute
        await compute(lambda: delta.require_signature(verify))
        header, waiting = delta.header, self._waiting.values()
        if self.deltas.files is None:
            if sum(len(other.frame) for other in waiting) + len(delta.frame) <= WAITING_BYTES_MAX:
                self._waiting[header.id] = delta
        elif header.sender in self.conditions.members and (
            sum(other.header.sender == header.sender for other in waiting) < WAITING_FILES_MAX
        ):
            await self.deltas.put(delta)
            self._waiting[header.id] = self.deltas.cached(header.reference) or delta
        if header.height <= self.height:
            # Its height was committed in the meantime.
            await self.after_commit()

    def _parse_own(self, blob: Blob) -> Delta:
        """Parse a stored delta, whose height may have allowed larger frames than now."""
        return Delta.from_bytes(blob, frame_bytes_max=self.rule.frame_bytes_max())

    async def restore_pending(self) -> None:
        """After a restart, load the deltas on disk that no cut has settled."""
        self.tally.begin(self.live, (), await self._earlier_if_here())
        for blob in await self.deltas.unsettled():
            try:
                await self.add(self._parse_own(blob))
            except (GossipError, FrameError) as error:
                log.debug("delta.dropped", why=error.reason)

    # --- cuts ---------------------------------------------------------------------------------

    async def outcome(self, cut: Cut, basis: Roster | Conditions) -> Outcome:
        """Return the result of `cut` as the next height: anchor, root and conditions.

        The conditions are computed from a `Roster`, or passed in if already certified.
        Raises MissingDeltas if part of the cut is missing, and GossipError or FrameError if it
        contains an invalid delta.
        """
        # A commit may happen during any await below.
        base = DeltaIndex(self.mesh_id, self.index.settled)
        if isinstance(basis, Conditions):
            # The slowest validator may still be checking the cut that the others have committed.
            if finished := self._checking.get(tuple(cut)):
                await finished.wait()
            return await self._outcome(base, cut, basis)
        # A slow validator gets a new candidate before it has checked the last. If they shared the
        # thread, none would finish; this way the first does, and the others become obsolete.
        async with self._candidate_lock:
            self._require_current(base)
            self._checking[tuple(cut)] = asyncio.Event()
            try:
                return await self._outcome(base, cut, basis)
            finally:
                self._checking.pop(tuple(cut)).set()

    def _require_current(self, base: DeltaIndex) -> None:
        if self.index.settled.digest != base.settled.digest:
            raise DeltaError(
                "stale",
                f"this node's computation of checkpoint {base.height + 1} is obsolete, "
                "because the mesh committed a checkpoint at that height in the meantime",
            )

    async def _outcome(self, base: DeltaIndex, cut: Cut, basis: Roster | Conditions) -> Outcome:
        key = (base.settled.digest, *(reference.delta_id for reference in cut))
        known = self._last_outcome
        # The result is known already if this node attested the cut.
        if known and known.key == key and basis in (known.basis, known.outcome.conditions):
            return known.outcome
        # Its memory is needed for the next one.
        self._last_outcome = known = None
        try:
            outcome = await self._compute_outcome(base, cut, basis)
        except GossipError as error:
            if error.reason == STRATEGY_FAILED:
                self.problems = (str(error),)
            raise
        if isinstance(basis, Roster):
            # An attestation promises that this node can serve the deltas of the cut.
            self._attests = True
            await self.deltas.sync()
        self._last_outcome = _CachedOutcome(key, basis, outcome)
        return outcome

    async def _compute_outcome(
        self, base: DeltaIndex, cut: Cut, basis: Roster | Conditions
    ) -> Outcome:
        if (source := source_of(base.conditions(base.height), basis)) is not None:
            return await self._run_on_cut_thread(lambda: self._restored(base, source, cut, basis))
        rule, deltas = self.rule, await self._load_all(cut)
        for delta in deltas:
            base.examine(delta.header)
        earlier = await self._earlier(base.settled)
        # Computed first, because this needs the memory of several anchors.
        if isinstance(basis, Conditions):
            conditions = basis
        elif self._is_tiny:
            conditions = self._conditions_after(base, deltas, basis)
        else:
            conditions = await self._run_on_cut_thread(
                partial(self._conditions_after, base, deltas, basis)
            )
        async with self._lock:
            self._require_current(base)
            committed = self._committed_reader()
            shortcut = await self.compute_briefly(lambda: self.tally.shortcut(cut))
        if shortcut is not None:
            surplus = await self._load_all(shortcut.surplus)
            return await self._run_on_cut_thread(
                lambda: shortcut.finish(base, deltas, conditions, surplus)
            )
        return await self._run_on_cut_thread(
            lambda: rule.apply_cut(base, committed(), deltas, conditions, earlier)
        )

    def _conditions_after(
        self, base: DeltaIndex, cut: Sequence[Delta], roster: Roster
    ) -> Conditions:
        shards = [size for _, size, _ in roster.members]
        before = base.conditions(base.height)
        stage = self.run_plan.stage_after(roster.mesh, shards, before)
        conditions = self.rule.conditions_after(base, cut, roster)
        return replace(conditions, stage=stage, restored=before.restored)

    def _restored(
        self, base: DeltaIndex, source: int, cut: Cut, basis: Roster | Conditions
    ) -> Outcome:
        if isinstance(basis, Roster):
            basis = restored_conditions(
                self.rule, base, _from_disk(self._read_settled, source), basis
            )
        return restored_outcome(base, _from_disk(self._read_anchor, source), cut, basis)

    async def _earlier(self, settled: SettledState) -> Earlier:
        """Return the earlier cuts that the rule needs; raises MissingDeltas or DeltaError."""
        heights = self.rule.cuts_needed(settled)
        self._cuts = {h: self._cuts.get(h) or await self._committed_cut(h) for h in heights}
        return self._cuts

    async def _committed_cut(self, height: int) -> list[Delta]:
        kept = await self._database.cuts(height, height)
        operation = parse_operation(kept[0][1]) if kept else None
        if not isinstance(operation, Checkpoint):
            raise DeltaError(
                "unknown-cut",
                f"this node needs the deltas of checkpoint {height}, but does not have them "
                "because it joined after that checkpoint was committed",
            )
        return await self._load_all(cut_of(operation.record))

    async def _earlier_if_here(self) -> Earlier | None:
        try:
            return await self._earlier(self.index.settled)
        except (GossipError, MissingDeltas) as error:
            log.info("rounds.unknown", height=self.height, why=str(error))
            return None

    async def _run_on_cut_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work` without delaying this node's own deltas."""
        return await asyncio.get_running_loop().run_in_executor(self._cut_thread, work)

    async def _load_all(self, references: Sequence[DeltaReference]) -> list[Delta]:
        """Load stored deltas; raises MissingDeltas."""
        found = await self.deltas.load(references)
        if missing := [each for each, it in zip(references, found, strict=True) if it is None]:
            raise MissingDeltas(missing)
        return [*filter(None, found)]

    async def committed(self) -> Anchor:
        """Return a copy of the anchor of the newest committed height."""
        return await asyncio.to_thread(self._committed_reader())

    async def stored(self, height: int) -> Anchor | None:
        """Return the anchor of an earlier height, if it is on this disk."""
        with suppress(GossipError):
            return await asyncio.to_thread(_from_disk, self._read_anchor, height)
        return None

    def _committed_reader(self) -> Callable[[], Anchor]:
        height, unwritten = self.height, self._unwritten
        return unwritten.copy if unwritten else lambda: _from_disk(self._read_anchor, height)

    def written(self, height: int) -> None:
        """Record that the checkpoint of this height is on disk."""
        if height == self.height:
            self._unwritten = None

    async def commit(self, cut: Cut, outcome: Outcome) -> None:
        """Make `outcome` the committed state."""
        self._last_outcome = None
        if outcome.conditions.restored != self.conditions.restored:
            await self._jump(outcome.anchor, outcome.settled)
            return
        if outcome.shrunk is not None:
            why = "the mesh has new data, and will train on the earlier data again"
            log.info("weights.shrunk", height=outcome.conditions.height, why=why)
        async with self._lock:
            if self.rule.is_exact:
                self.problems = outcome.problems
            self.base = base = DeltaIndex(self.mesh_id, self.index.settled)
            self._unwritten = outcome.anchor
            settled = self.index.commit(cut, outcome.conditions)
            unknown = await self._load_all(settled.unknown)
            expired = await self._load_all([header.reference for header in settled.expired])
            self.late += len(expired)
            earlier = await self._earlier_if_here()
            await self.compute_briefly(
                lambda: self._emit_changes(
                    self.tally.commit(base, outcome, unknown, expired, earlier)
                )
            )
            done = [header.id for header in (*settled.included, *settled.expired)]
            await self._settle(done)

    async def adopt(self, anchor: Anchor, settled: SettledState) -> None:
        """Jump to a later certified state that was downloaded in full."""
        await self._jump(anchor, settled)
        await self.after_commit()

    async def _jump(self, anchor: Anchor, settled: SettledState) -> None:
        async with self._lock:
            restored = settled.conditions(settled.height).restored
            news = [restored] if restored != self.conditions.restored else []
            # The relay refers to the same index.
            gone = self.index.jump(settled)
            self._unwritten = anchor
            earlier = await self._earlier_if_here()
            deltas = await self._load_all([header.reference for header in self.index.pending()])
            await self.compute(
                lambda: self._emit_changes(
                    [*self.tally.begin(anchor.copy(), deltas, earlier), *news]
                )
            )
            await self._settle([header.id for header in gone])
        if news:
            log.warning("checkpoint.restored", height=restored.height, source=restored.source)

    async def _settle(self, delta_ids: Sequence[bytes]) -> None:
        retain = self._attests or bool(self.rule.cuts_needed(self.index.settled))
        await self.deltas.settle(delta_ids, self.height, retain=retain)

    async def after_commit(self) -> None:
        """Add the deltas that waited for this height, and notify waiters."""
        ready = [d for d in self._waiting.values() if d.header.height <= self.height]
        for delta in ready:
            del self._waiting[delta.header.id]
        for delta in ready:
            try:
                await self.add(delta)
            except (GossipError, FrameError) as error:
                log.info("delta.refused", why=str(error))
        self._committed.set()
        self._committed = asyncio.Event()
        await self._notify()
