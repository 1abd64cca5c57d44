"""Turns a set of deltas into a certified checkpoint, following the decisions of consensus.

Consensus executes an operation as soon as it is committed. The anchor follows here, one height at a
time, because deltas may have to be fetched first. If the recomputed root differs from the certified
one, this node's state is wrong, and it fetches the certified state.
"""

import asyncio
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import structlog

from shoal.compression.frame import FrameError
from shoal.consensus.ledger.ledger import Executed
from shoal.consensus.ledger.records import Checkpoint, CheckpointRecord, CutEntry, parse_operation
from shoal.consensus.pbft.effects import Decided, Propose, Restored
from shoal.consensus.replica import Replica
from shoal.gossip.delta import DeltaReference
from shoal.gossip.errors import GossipError
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.rule import Outcome, Roster
from shoal.gossip.weighting.contribution_trust import FULL_PERMILLE
from shoal.gossip.weighting.delta_terms import DeltaTerms
from shoal.node.common.counters import Meters
from shoal.node.daemon.cut_timing import CutTimes, deadline_s
from shoal.node.daemon.gossip_driver import GossipDriver
from shoal.node.daemon.shared_model import MissingDeltas, SharedModel
from shoal.node.identity.identity import short
from shoal.node.network import transfers
from shoal.node.network.links import Links
from shoal.node.replication.chunk_store import assemble
from shoal.node.replication.fetch import fetch_checkpoint
from shoal.node.replication.retention import Retention
from shoal.node.storage.certified_checkpoint import (
    CertificateCache,
    CertifiedCheckpoint,
    certified,
    check_state,
    cut_of,
    write_checkpoint,
)
from shoal.node.storage.checkpoints import CheckpointStore
from shoal.node.storage.database import Database
from shoal.node.storage.genesis import Genesis
from shoal.node.telemetry.run_events import CheckpointDone, Row

log = structlog.get_logger()

# Seconds that a validator tries to fetch a candidate's deltas before it rejects the candidate; more
# for large models.
OBTAIN_TIMEOUT_S = 20.0
RETRY_S = 1.0
# A cut covers at most CUT_ROUNDS times the rounds that make one due. After a time without commits,
# a cut of everything would take longer to check than a proposer has, and the next one even longer.
CUT_ROUNDS = 4
# A node that catches up writes at least every fourth height: others keep the deltas of only a few
# (shared_model.py), which it would need after a crash.
UNWRITTEN_MAX = 3
APPLIED = "applied"


class Checkpointer:
    """Proposes, checks, applies, stores and fetches checkpoints."""

    def __init__(
        self,
        *,
        me: bytes,
        genesis: Genesis,
        certifier: CertificateCache,
        mesh: Callable[[], MeshParameters],
        replica: Replica,
        model: SharedModel,
        gossip: GossipDriver,
        links: Links,
        meters: Meters,
        database: Database,
        store: CheckpointStore,
        retention: Retention,
        tokenizer: Mapping[str, bytes],
        on_certified: Callable[[CertifiedCheckpoint, Path | None], None],
        tell: Callable[[Row], None],
    ) -> None:
        self._me = me
        self._genesis = genesis
        self._certifier = certifier
        self._mesh = mesh
        self._replica = replica
        self._model = model
        self._gossip = gossip
        self._links = links
        self._meters = meters
        self._database = database
        self._store = store
        self._retention = retention
        self._tokenizer = tokenizer
        self._on_certified = on_certified
        self._tell = tell
        self._times = CutTimes()
        self._obtain_s = deadline_s(OBTAIN_TIMEOUT_S, genesis.schema.layout.total)
        self._target = 0
        self._wake = asyncio.Event()

    # --- requests of consensus ------------------------------------------------------------------

    async def propose(self, wish: Propose) -> CheckpointRecord | None:
        """Build the record of `Tally.cut`."""
        while True:
            roster = self._roster()
            with self._times.during(wish.height, "propose"):
                record = await self._propose(wish, roster)
            # A new epoch may have begun meanwhile, or somebody may have joined.
            if roster == self._roster():
                return record

    async def _propose(self, wish: Propose, roster: Roster) -> CheckpointRecord | None:
        if self._model.height != wish.height - 1:
            return None
        mesh, members = roster.mesh, max(1, len(roster.members))
        rounds = CUT_ROUNDS * mesh.worked_out(members).rounds_per_checkpoint
        cut = self._model.tally.cut(rounds * members)
        try:
            outcome = await self._model.outcome(cut, roster)
            if outcome.out_of_range:
                # An empty cut still advances the height, so that the oversized deltas expire.
                log.error(
                    "candidate.out-of-range",
                    height=wish.height,
                    deltas=len(cut),
                    why="a weight would exceed the range of the anchor's integers; if this "
                    "continues, start a new mesh from the newest checkpoint",
                )
                cut = ()
                outcome = await self._model.outcome(cut, roster)
        except (MissingDeltas, GossipError, FrameError) as error:
            log.warning("candidate.failed", height=wish.height, why=str(error))
            return None
        return CheckpointRecord(
            mesh_id=self._genesis.mesh_id,
            height=wish.height,
            parent=wish.parent,
            round=max((entry.sequence for entry in cut), default=0),
            proposer=self._me,
            attempt=wish.attempt,
            anchor_root=outcome.root,
            cut=tuple(CutEntry(*entry) for entry in cut),
            parameters=outcome.terms.to_bytes() + outcome.settled.digest,
        )

    async def check(self, record: CheckpointRecord) -> bool:
        """Recompute a candidate; returns whether root, terms and settled state are equal.

        The reply counts in the epoch in which it is sent, so it uses that epoch's parameters.
        """
        while True:
            roster = self._roster()
            with self._times.during(record.height, "check"):
                equal = await self._check(record, roster)
            if roster == self._roster():
                return equal

    async def _check(self, record: CheckpointRecord, roster: Roster) -> bool:
        cut = cut_of(record)
        try:
            async with asyncio.timeout(self._obtain_s):
                while self._model.height < record.height - 1:
                    await self._model.wait_for_change()
            if self._model.height != record.height - 1:
                return False
            outcome = await self._obtain_outcome(cut, roster, record.proposer)
        except (TimeoutError, MissingDeltas, GossipError, FrameError) as error:
            log.warning("candidate.unchecked", height=record.height, why=str(error))
            return False
        equal = (
            outcome.root == record.anchor_root
            and outcome.terms.to_bytes() + outcome.settled.digest == record.parameters
            and not outcome.out_of_range
            and self._model.tally.is_fair(outcome)
        )
        if not equal:
            log.warning("candidate.wrong", height=record.height, proposer=short(record.proposer))
        return equal

    async def _obtain_outcome(
        self, cut: list[DeltaReference], basis: Roster | DeltaTerms, peer: bytes
    ) -> Outcome:
        try:
            return await self._model.outcome(cut, basis)
        except MissingDeltas as error:
            if not await self._gossip.obtain(error.missing, peer, self._obtain_s):
                raise
        return await self._model.outcome(cut, basis)

    def _roster(self) -> Roster:
        members = [
            (member, known.shard_tokens, known.share_permille)
            for member, known in sorted(self._replica.ledger.members.items())
        ]
        return Roster(self._mesh(), members)

    def submitted(self, operation: bytes) -> None:
        """A quorum has attested this node's proposal, which ends the search for a cut."""
        parsed = parse_operation(operation)
        if isinstance(parsed, Checkpoint):
            self._times.until_now(parsed.record.height, "attest")

    # --- decisions of consensus -----------------------------------------------------------------

    async def decided(self, decided: Decided) -> None:
        """Store a decision; `run` then updates the anchor."""
        operation = decided.operation
        if isinstance(operation, Checkpoint) and isinstance(decided.result, Executed):
            record = operation.record
            self._times.until_now(record.height, "order")
            certificate = decided.certificate.to_bytes()
            await self._database.put_cut(record.height, decided.operation_bytes, certificate)
            self._on_certified(
                CertifiedCheckpoint(record, decided.operation_bytes, decided.certificate), None
            )
            self.follow(record.height)
        # Not awaited: after a crash, decisions since the last transaction are repeated.
        self._database.note(APPLIED, decided.sequence.to_bytes(8, "big"))

    async def restored(self, restored: Restored) -> None:
        """The ledger has jumped ahead, and the anchor must follow."""
        self.follow(restored.ledger.height)
        sequence = restored.ledger.sequence.to_bytes(8, "big")
        await self._database.put_meta(APPLIED, sequence)

    def follow(self, height: int) -> None:
        """Bring the anchor to this committed height."""
        self._target = max(self._target, height)
        self._wake.set()

    # --- the anchor follows ---------------------------------------------------------------------

    async def run(self) -> None:
        """Bring the anchor to each committed height until cancelled."""
        while True:
            if self._model.height >= self._target:
                self._wake.clear()
                await self._wake.wait()
                continue
            if not await self._advance():
                await asyncio.sleep(RETRY_S)

    async def _advance(self) -> bool:
        height = self._model.height + 1
        kept = await self._database.cuts(height, height)
        if not kept:
            return await self._fetch_newest()
        found = certified(kept[0][1], kept[0][2], self._replica.epochs)
        try:
            outcome = await self._obtain_outcome(found.cut, found.terms, found.record.proposer)
        except (MissingDeltas, GossipError, FrameError) as error:
            log.warning("checkpoint.not-rebuilt", height=height, why=str(error))
            return await self._fetch_newest()
        if (
            outcome.root != found.record.anchor_root
            or outcome.settled.digest != found.settled_digest
        ):
            log.error("checkpoint.diverged", height=height)
            return await self._fetch_newest()
        before = self._model.terms.trusted
        await self._model.commit(found.cut, outcome)
        _tell_of_trust(before, outcome.terms.trusted)
        for problem in outcome.problems:
            log.warning("sum.closed", height=height, why=problem)
        if outcome.step is not None:
            log.info("sum.opened", height=height, members=len(outcome.step.members))
        await self._keep(found, outcome)
        await self._model.after_commit()
        return True

    def _may_skip(self, height: int) -> bool:
        """Whether a checkpoint need not be written, since it would be deleted once this node has
        caught up. On a slow disk it might never do that otherwise."""
        return (
            not self._retention.keeps(height, self._target)
            and height - max(self._store.heights(), default=0) <= UNWRITTEN_MAX
        )

    async def _keep(self, found: CertifiedCheckpoint, outcome: Outcome) -> None:
        deltas = [await self._database.get_delta(*reference) for reference in found.cut]
        if self._may_skip(found.height):
            log.info("checkpoint.passed", height=found.height, newest=self._target)
        else:
            await self._write(found, outcome, deltas)
        self._times.until_now(found.height, "commit")
        self._tell(self._row(found, sum(len(blob) for blob in deltas if blob is not None)))

    async def _write(
        self, found: CertifiedCheckpoint, outcome: Outcome, deltas: Sequence[bytes | None]
    ) -> None:
        await asyncio.to_thread(
            write_checkpoint,
            self._store,
            found,
            outcome,
            self._genesis,
            self._tokenizer,
            self._replica.epochs,
            deltas,
        )
        self._model.written(found.height)
        self._on_certified(found, self._store.path(found.height))
        log.info(
            "checkpoint.committed",
            height=found.height,
            round=found.record.round,
            deltas=len(found.record.cut),
            root=outcome.root.hex()[:16],
            signatures=len(found.certificate.signers),
        )

    def _row(self, found: CertifiedCheckpoint, delta_bytes: int) -> CheckpointDone:
        keys = self._replica.epochs.validators(found.certificate.epoch).keys
        return CheckpointDone(
            time_s=time.time(),
            height=found.height,
            round=found.record.round,
            root=found.record.anchor_root.hex(),
            signers=[keys[signer].hex()[:16] for signer in found.certificate.signers],
            view=found.certificate.view,
            deltas=len(found.record.cut),
            delta_bytes=delta_bytes,
            tokens=found.terms.tokens,
            stages=self._times.take(found.height),
        )

    async def _fetch_newest(self) -> bool:
        """Fetch the newest certified checkpoint among the neighbours, from all that have it."""
        try:
            part = await fetch_checkpoint(
                mesh_id=self._genesis.mesh_id,
                holders={short(peer): self._links.stub(peer) for peer in self._links.connected},
                certify=self._certifier.check,
                directory=self._store.directory,
                anchor_bytes=4 * self._genesis.schema.layout.total,
                above=self._model.height,
                meters=self._meters,
            )
        except transfers.FetchFailed as error:
            log.info("checkpoint.fetch-failed", why=str(error))
            return False
        if part is None:
            return False
        described, data = await asyncio.to_thread(assemble, part)
        found = self._certifier.check(described)
        outcome = await self._model.compute(
            lambda: check_state(found, described.settled, data, self._genesis)
        )
        await self._model.adopt(outcome.anchor, outcome.settled)
        await self._keep(found, outcome)
        await asyncio.to_thread(shutil.rmtree, part.path, ignore_errors=True)
        await self._model.after_commit()
        log.info("checkpoint.fetched", height=found.height)
        return True


def _tell_of_trust(before: Mapping[bytes, int], after: Mapping[bytes, int]) -> None:
    """Log members whose deltas oppose the others': they may be malicious, or have unusual text."""
    for member, permille in after.items():
        if permille < before.get(member, FULL_PERMILLE):
            log.warning("member.distrusted", member=short(member), trust=permille / FULL_PERMILLE)
