"""Turns a set of deltas into a certified checkpoint, following the decisions of consensus.

Consensus executes an operation as soon as it is committed. The anchor follows here, one height at a
time, because deltas may have to be fetched first. If the recomputed root differs from the certified
one, this node's state is wrong, and it fetches the certified state.

Joins are ordered while a candidate is computed and checked, so validators may have different lists
of members. A candidate may therefore omit recent newcomers, as if they had joined just after it.
"""

from collections.abc import Callable, Mapping, Set
from functools import partial

import structlog

from shoal.aggregation.rules.restoring import source_of
from shoal.aggregation.rules.rule import Cut, Outcome, Roster
from shoal.compression.frame import FrameError
from shoal.consensus.ledger.records import CheckpointRecord, CutEntry
from shoal.consensus.pbft.effects import CandidateReady, Checked, Propose
from shoal.gossip.conditions import FULL_PERMILLE, Conditions
from shoal.gossip.errors import GossipError
from shoal.node.identity.identity import short
from shoal.node.member.calls import (
    AddUp,
    Adopt,
    Commit,
    FetchNewest,
    LoadCut,
    MissingDeltas,
    Resume,
    Write,
)
from shoal.node.member.closing import Closing
from shoal.node.member.events import StageEnded
from shoal.node.member.exchange import Exchange
from shoal.node.member.procedures import Procedure, Procedures
from shoal.node.member.views import Model
from shoal.node.member.voting import Voting
from shoal.node.network.transfers import FetchFailed
from shoal.node.replication.retention import Retention
from shoal.node.storage.certified_checkpoint import (
    CertifiedCheckpoint,
    certified,
    conditions_of,
    cut_of,
)

log = structlog.get_logger()

# Seconds that a validator tries to fetch a candidate's deltas before it rejects the candidate; more
# for large models.
OBTAIN_TIMEOUT_S = 20.0
RETRY_S = 1.0
# A cut covers at most CUT_ROUNDS times the rounds that make one due. After a period without
# commits, a cut of everything would exceed the proposer's deadline, and the next one even more so.
CUT_ROUNDS = 4
# A node that is catching up writes at least every fourth height, because the others keep deltas for
# only a few heights (delta_store.py) and it would need them after a crash.
UNWRITTEN_MAX = 3
# Computing a cut takes 0.1 to 0.2 s per million parameters on a slow core, which for large models
# exceeds the deadlines set for small ones (benchmarks/sizes.py).
SECONDS_PER_PARAMETER = 2e-7


def deadline_s(seconds: float, parameters: int) -> float:
    """Scale a deadline for a small model to a model with this many parameters."""
    return seconds + SECONDS_PER_PARAMETER * parameters


class Checkpointer:
    """Proposes, checks, applies, stores and fetches checkpoints."""

    def __init__(
        self,
        run: Procedures,
        *,
        me: bytes,
        model: Model,
        voting: Voting,
        exchange: Exchange,
        retention: Retention,
        closing: Closing | None,
        vote: Callable[[CandidateReady | Checked], None],
    ) -> None:
        """`closing` is given in a mesh with exact rounds."""
        self._run, self._me, self._model, self._closing = run, me, model, closing
        self._voting, self._replica, self._vote = voting, voting.replica, vote
        self._exchange, self._retention = exchange, retention
        self._obtain_s = deadline_s(OBTAIN_TIMEOUT_S, model.schema.layout.total)
        self._target, self._written = self._replica.ledger.height, model.height
        # The members as of the last two checkpoints. No candidate may omit the established ones.
        self._established = self._recent = frozenset(self._replica.ledger.members)

    # --- requests of consensus ------------------------------------------------------------------

    def propose(self, wish: Propose) -> Procedure[None]:
        """Build the record of `Tally.cut`."""
        cut = (yield from self._closing.cut(wish.height)) if self._closing else None
        work = partial(self._propose, wish, cut)
        record = yield from self._current(wish.height, "propose", work)
        if record is not None:
            self._vote(CandidateReady(record))

    def check(self, record: CheckpointRecord) -> Procedure[None]:
        """Recompute a candidate, and report whether its root, conditions and state are equal."""
        try:
            conditions = conditions_of(record)
            listed, restores = conditions.members, conditions.restored.number
        except GossipError:
            # No conditions that this node computes can be equal to these.
            listed, restores = frozenset(), 0
        yield from self._await_decisions(listed, restores)
        work = partial(self._check, record)
        equal = yield from self._current(record.height, "check", work, listed | self._established)
        self._vote(Checked(record.digest, equal))

    def _await_decisions(self, listed: Set[bytes], restores: int) -> Procedure[None]:
        """Wait for the joins and the restore that the proposer has executed before this node."""
        replica = self._replica
        unknown = listed - replica.ledger.members.keys() - replica.ledger.departed.keys()

        def are_known() -> bool:
            ledger = replica.ledger
            return unknown <= ledger.members.keys() and restores <= ledger.last_restore.number

        yield from self._run.until(are_known, self._obtain_s)

    def _current[T](
        self,
        height: int,
        stage: str,
        work: Callable[[Roster], Procedure[T]],
        among: Set[bytes] | None = None,
    ) -> Procedure[T]:
        """Repeat a computation if the epoch or its members changed while it ran.

        A result counts in the epoch in which it is sent. Joins cause at most one repetition, so
        that a stream of newcomers cannot delay it for ever.
        """
        while True:
            roster, began = self._roster(among), self._run.now
            result = yield from work(roster)
            self._run.emit(StageEnded(height, stage, self._run.now - began))
            if roster == self._roster(among):
                return result
            if among is None:
                among = frozenset(self._replica.ledger.members)

    def _propose(
        self, wish: Propose, cut: Cut | None, roster: Roster
    ) -> Procedure[CheckpointRecord | None]:
        if self._model.height != wish.height - 1:
            return None
        mesh, members = roster.mesh, max(1, len(roster.members))
        # A node that has shortened its rounds waits for more of them.
        awaited = self._model.mesh_now.rounds_per_checkpoint
        rounds = CUT_ROUNDS * max(awaited, mesh.worked_out(members).rounds_per_checkpoint)
        cut = self._model.tally.cut(rounds * members) if cut is None else cut
        cut = cut if source_of(self._model.conditions, roster) is None else ()
        try:
            outcome = yield from AddUp(cut, roster)
            if outcome.out_of_range:
                # An empty cut still advances the height, so that the oversized deltas expire.
                log.error(
                    "candidate.out-of-range",
                    height=wish.height,
                    deltas=len(cut),
                    why=(
                        "a weight would exceed the fixed-point range of the shared model; if "
                        "this keeps happening, create a new mesh from the newest checkpoint"
                    ),
                )
                cut = ()
                outcome = yield from AddUp(cut, roster)
        except (MissingDeltas, GossipError, FrameError) as error:
            log.warning("candidate.failed", height=wish.height, why=str(error))
            return None
        return CheckpointRecord(
            mesh_id=self._model.mesh_id,
            height=wish.height,
            parent=wish.parent,
            round=max((entry.sequence for entry in cut), default=0),
            proposer=self._me,
            attempt=wish.attempt,
            anchor_root=outcome.root,
            cut=tuple(CutEntry(*entry) for entry in cut),
            parameters=outcome.conditions.to_bytes() + outcome.settled.digest,
        )

    def _check(self, record: CheckpointRecord, roster: Roster) -> Procedure[bool]:
        yield from self._run.until(lambda: self._model.height >= record.height - 1, self._obtain_s)
        if self._model.height != record.height - 1:
            return False
        if record.cut and source_of(self._model.conditions, roster) is not None:
            # It was proposed before the restore was decided.
            return False
        try:
            outcome = yield from self._obtain_outcome(cut_of(record), roster, record.proposer)
        except (MissingDeltas, GossipError, FrameError) as error:
            log.warning("candidate.unchecked", height=record.height, why=str(error))
            return False
        is_restore = outcome.conditions.restored.height == record.height
        equal = (
            outcome.root == record.anchor_root
            and outcome.conditions.to_bytes() + outcome.settled.digest == record.parameters
            and not outcome.out_of_range
            and (is_restore or self._model.tally.is_fair(outcome))
        )
        if not equal:
            log.warning("candidate.wrong", height=record.height, proposer=short(record.proposer))
        elif self._closing and not is_restore:
            listed = outcome.conditions.members
            equal = yield from self._closing.accepts(record.height, cut_of(record), listed)
            if not equal and self._model.height < record.height:
                log.warning("candidate.unfair", height=record.height, by=short(record.proposer))
        return equal

    def _obtain_outcome(
        self, cut: Cut, basis: Roster | Conditions, peer: bytes
    ) -> Procedure[Outcome]:
        try:
            return (yield from AddUp(cut, basis))
        except MissingDeltas as error:
            if not (yield from self._exchange.obtain(error.missing, peer, self._obtain_s)):
                raise
        return (yield from AddUp(cut, basis))

    def _roster(self, among: Set[bytes] | None) -> Roster:
        """The ledger's contributors, or only those of them that are in `among`."""
        members = [
            (member, known.shard_tokens, known.share_permille)
            for member, known in sorted(self._replica.ledger.contributors.items())
            if among is None or member in among
        ]
        record = self._replica.ledger.oversight
        return Roster(self._model.mesh(), members, None, record.restore, not record.undoes_collapse)

    # --- the anchor follows ---------------------------------------------------------------------

    def recorded(self, height: int) -> None:
        """Note that this height is committed and recorded on disk."""
        self._target = max(self._target, height)
        self._established, self._recent = self._recent, frozenset(self._replica.ledger.members)

    def follow(self) -> Procedure[None]:
        """Bring the anchor to each committed height."""
        while True:
            yield from self._run.until(lambda: self._model.height < self._target)
            if not (yield from self._rebuild_next()) and not (yield from self._fetch_newest()):
                yield from self._run.sleep(RETRY_S)

    def _rebuild_next(self) -> Procedure[bool]:
        height = self._model.height + 1
        kept = yield from LoadCut(height)
        if kept is None:
            return False
        found = certified(*kept, self._replica.epochs)
        try:
            outcome = yield from self._obtain_outcome(
                found.cut, found.conditions, found.record.proposer
            )
        except (MissingDeltas, GossipError, FrameError) as error:
            log.warning("checkpoint.not-rebuilt", height=height, why=str(error))
            return False
        if (
            outcome.root != found.record.anchor_root
            or outcome.settled.digest != found.settled_digest
        ):
            log.error("checkpoint.diverged", height=height)
            return False
        before = self._model.conditions.trusted
        yield from Commit(found.cut, outcome)
        _log_trust_changes(before, outcome.conditions.trusted)
        for problem in outcome.problems:
            log.warning("sum.closed", height=height, why=problem)
        if outcome.step is not None:
            log.info("sum.opened", height=height, members=len(outcome.step.members))
        if outcome.shares:
            log.info("round.closed", round=outcome.conditions.rounds, members=len(outcome.shares))
        yield from self._keep(found, outcome)
        return True

    def _fetch_newest(self) -> Procedure[bool]:
        try:
            newest = yield from FetchNewest(tuple(sorted(self._voting.linked)), self._model.height)
        except FetchFailed as error:
            log.info("checkpoint.fetch-failed", why=str(error))
            return False
        if newest is None:
            return False
        found, outcome = newest
        # Its directory lists the validators that signed it, which the ledger may not know yet.
        yield from self._run.until(lambda: self._replica.epochs.last >= found.certificate.epoch)
        yield from Adopt(outcome)
        yield from self._keep(found, outcome)
        log.info("checkpoint.fetched", height=found.height)
        return True

    def _keep(self, found: CertifiedCheckpoint, outcome: Outcome) -> Procedure[None]:
        """Write a checkpoint, unless it would be deleted as soon as this node has caught up.

        Otherwise a node with a slow disk might never catch up.
        """
        is_kept = (
            self._retention.keeps(found.height, self._target)
            or found.height - self._written > UNWRITTEN_MAX
        )
        if is_kept:
            self._written = found.height
        else:
            log.info("checkpoint.passed", height=found.height, newest=self._target)
        yield from Resume()
        yield from Write(found, outcome, is_kept)


def _log_trust_changes(before: Mapping[bytes, int], after: Mapping[bytes, int]) -> None:
    """Log members whose deltas oppose the others': they may be malicious, or have unusual data."""
    for member, permille in after.items():
        if permille < before.get(member, FULL_PERMILLE):
            log.warning("member.distrusted", member=short(member), trust=permille / FULL_PERMILLE)
