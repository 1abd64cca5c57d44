"""Replica: PBFT for one node. Events in, effects out, no I/O, no clock, no randomness.

`step` hands each message to its transition (normal_case, execution, view_change, catch_up), then
checks the conditions that depend on the state alone: must we join a view change, is there
something to propose, which timers should run. So a restart only has to load the state.

Invalid input from a peer is counted in `refused` by reason and has no other effect. A bug of our
own is an AssertionError and must end the process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import EpochChain
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.records import operation_bytes, operation_digest, parse_operation
from shoal.consensus.ledger.validators import Sign, Validators, Verify
from shoal.consensus.ledger.votes import Vote, VoteKind
from shoal.consensus.pbft import (
    catch_up,
    epoch_change,
    execution,
    normal_case,
    pacemaker,
    view_change,
    view_start,
)
from shoal.consensus.pbft.effects import (
    Decided,
    Effect,
    EpochStarted,
    Event,
    Linked,
    Received,
    Restored,
    Started,
    Submitted,
    TimerFired,
)
from shoal.consensus.pbft.messages import (
    CommitProof,
    Epochs,
    Message,
    NewView,
    PrePrepare,
    Request,
    Stability,
    Status,
    ViewChange,
    decode,
)
from shoal.consensus.pbft.restore import build_core
from shoal.consensus.pbft.state import Config
from shoal.consensus.pbft.validity import validate


@dataclass(frozen=True, slots=True)
class Inspection:
    """What `shoal status` shows of a replica."""

    epoch: int
    validators: tuple[bytes, ...]
    started: bool
    view: int
    primary: bytes
    active: bool
    low: int
    executed: int
    height: int
    pending: int
    faults_tolerated: int
    refused: tuple[tuple[str, int], ...]


class Replica:
    """One node's PBFT state machine; a node that is not a validator observes and never votes."""

    # Why the event of the last step was refused; None where it was not.
    refusal: str | None = None

    def __init__(self, config: Config, genesis: Ledger, *, sign: Sign, verify: Verify) -> None:
        """A replica that has never run. With rows of an earlier run, use `restore`."""
        self._genesis = genesis
        self._core = build_core(config, genesis, sign, verify, {})

    @classmethod
    def restore(
        cls,
        config: Config,
        genesis: Ledger,
        rows: Mapping[str, bytes],
        *,
        sign: Sign,
        verify: Verify,
    ) -> Replica:
        """Rebuild from every row that was ever persisted, whatever effect the crash came at."""
        replica = cls.__new__(cls)
        replica._genesis = genesis
        replica._core = build_core(config, genesis, sign, verify, rows)
        return replica

    def begin_voting(self, rows: Mapping[str, bytes]) -> None:
        """Vote from now on, if this is a validator (Config.observes until now).

        As after a crash: `rows` is every row that was ever persisted, and Started comes next. Only
        what this node wants ordered is kept.
        """
        core = self._core
        config = replace(core.config, observes=False)
        self._core = build_core(config, self._genesis, core.sign, core.verifier.verify, rows)
        self._core.pending = core.pending

    def step(self, now_ms: int, event: Event) -> list[Effect]:
        """Carry the effects out in order: a Persist must be durable before the next one starts."""
        core = self._core
        core.now_ms = now_ms
        self.refusal = None
        try:
            self._dispatch(event)
        except ConsensusError as error:
            core.refused[error.reason] += 1
            self.refusal = error.reason
        self._settle()
        return core.outbox.drain()

    def _dispatch(self, event: Event) -> None:
        match event:
            case Received(sender, data):
                self._receive(sender, decode(data))
            case TimerFired(name):
                if self._core.outbox.expired(name, self._core.now_ms):
                    self._on_timer(name)
            case Submitted(operation):
                self._submit(operation)
            case Linked(peer):
                catch_up.ask(self._core, peer)
            case Started(applied):
                self._start(applied)

    def _receive(self, sender: bytes, message: Message) -> None:
        core = self._core
        match message:
            case CommitProof():
                catch_up.on_commit_proof(core, sender, message)
            case Stability():
                catch_up.on_stability(core, message)
            case Status():
                catch_up.on_status(core, sender, message)
            case Epochs():
                epoch_change.on_epochs(core, message)
            case _ if core.safety is None:
                # An observer accepts only proofs, not votes.
                raise ConsensusError(
                    "not-for-observers",
                    "a node that is not a validator does not handle this message",
                )
            case PrePrepare():
                normal_case.on_pre_prepare(core, message)
            case Vote():
                self._on_vote(message)
            case ViewChange():
                view_change.on_view_change(core, message)
            case NewView():
                view_change.on_new_view(core, message)
            case Request(operation):
                if not catch_up.on_request(core, operation):
                    self._admit(operation)
            case _:
                raise ConsensusError(
                    "not-for-replicas", "the PBFT protocol does not use this type of message"
                )

    def _on_vote(self, vote: Vote) -> None:
        match vote.kind:
            case VoteKind.PREPARE:
                normal_case.on_prepare(self._core, vote)
            case VoteKind.COMMIT:
                normal_case.on_commit(self._core, vote)
            case VoteKind.STABLE:
                execution.on_stable(self._core, vote)
            case VoteKind.READY:
                epoch_change.on_ready(self._core, vote)
            case _:
                raise ConsensusError(
                    "not-for-replicas", f"the PBFT protocol does not use {vote.kind.name} votes"
                )

    def _submit(self, data: bytes) -> None:
        """Queue an operation and broadcast it, unless our own PRE-PREPARE carries it at once."""
        core = self._core
        self._admit(data)
        normal_case.propose(core)
        digest = operation_digest(data)
        if all(proposal.digest != digest for proposal in core.open_proposals().values()):
            core.broadcast(Request(data))

    def _admit(self, data: bytes) -> None:
        """Queue an operation once; raises ConsensusError if it is invalid or stale, or the queue is
        full.
        """
        digest = operation_digest(data)
        if digest in self._core.pending:
            return
        operation = parse_operation(data)
        reason = validate(operation, self._core.verifier)
        reason = reason or self._core.ledger.check(operation, digest)
        if reason is not None:
            raise ConsensusError(reason, "operation")
        self._core.pending.add(digest, operation, data)

    def _on_timer(self, name: str) -> None:
        core = self._core
        if name == "status":
            catch_up.on_status_timer(core)
        elif name == "new-view":
            view_change.on_new_view_timeout(core)
        elif name == "progress" and core.active and core.safety is not None:
            view_start.give_up_on(core, core.proposer(core.executed + 1))

    def _settle(self) -> None:
        """Do whatever the state now calls for; each call does nothing when nothing is due."""
        core = self._core
        execution.follow_epochs(core)
        self._evict()
        if core.safety is not None:
            normal_case.take_deferred(core)
            view_change.join_others(core)
            view_change.check_view_quorum(core)
            normal_case.adopt_plan(core)
            normal_case.propose(core)
        pacemaker.guard_progress(core)
        pacemaker.schedule_status(core)

    def _evict(self) -> None:
        """Propose to evict those we hold evidence against, unless the log has done so already."""
        core = self._core
        while core.evictions:
            operation = operation_bytes(core.evictions.pop())
            try:
                self._admit(operation)
            except ConsensusError as error:
                core.refused[error.reason] += 1
            else:
                core.broadcast(Request(operation))

    def _start(self, applied: int) -> None:
        """Repeat the effects that the driver may not have handled, and recreate lost votes."""
        core = self._core
        parameters = core.epochs.record(core.epoch).parameters
        core.outbox.add(EpochStarted(core.validators, parameters))
        if applied < core.low and applied + 1 not in core.decisions:
            assert core.stability is not None
            core.outbox.add(Restored(Ledger.restore(core.snapshot), core.stability))
        for sequence, decision in sorted(core.decisions.items()):
            if sequence > applied and (applied + 1 in core.decisions or sequence > core.low):
                operation = parse_operation(decision.operation)
                core.outbox.add(
                    Decided(
                        sequence,
                        operation,
                        decision.operation,
                        decision.certificate,
                        decision.result,
                    )
                )
        for sequence in sorted(core.snapshots):
            execution.announce_stable(core, sequence)
        epoch_change.announce_ready(core)
        core.outbox.set_timer("status", core.now_ms)

    def check(self, operation: bytes) -> str | None:
        """Why submitting this operation now would be refused, or None."""
        try:
            parsed = parse_operation(operation)
        except ConsensusError as error:
            return error.reason
        reason = validate(parsed, self._core.verifier)
        return reason or self._core.ledger.check(parsed, operation_digest(operation))

    @property
    def ledger(self) -> Ledger:
        """The live ledger, read-only."""
        return self._core.ledger

    @property
    def validators(self) -> Validators:
        """The voting set of the current epoch."""
        return self._core.validators

    @property
    def epochs(self) -> EpochChain:
        """Every epoch that this node holds a proof of, read-only."""
        return self._core.epochs

    def inspect(self) -> Inspection:
        core = self._core
        return Inspection(
            epoch=core.validators.epoch,
            view=core.view,
            validators=core.validators.keys,
            started=core.started,
            primary=core.validators.keys[core.proposer(core.executed + 1)],
            active=core.active,
            low=core.low,
            executed=core.executed,
            height=core.ledger.height,
            pending=len(core.pending),
            faults_tolerated=core.validators.faults,
            refused=tuple(sorted(core.refused.items())),
        )
