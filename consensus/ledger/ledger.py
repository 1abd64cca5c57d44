"""The replicated state: what every replica has after executing the same operations in order.

Execution is a pure function of (state, operation), so replicas also agree on refusals: an
operation that no longer fits (a checkpoint for a committed height, a stale join) executes to
`Rejected` everywhere. That is why PRE-PREPARE checks only the stateless part of validity
(validity.py) and pipelined slots never wait for each other (docs/design/consensus.md).

The voting set is part of the state. Changes to it are queued and take effect at the next stability
point, `boundary`: the operation executed there starts the next epoch.

There are no clocks and no floats. Every container has a limit, since snapshots carry all of them;
STABLE votes sign the digest of the snapshot bytes.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.admission import NEEDS_APPROVAL, Admissions, Approval, read_admissions
from shoal.consensus.ledger.changes import (
    NOBODY,
    OF_ANY_MEMBER,
    RESTORING,
    Approve,
    Change,
    ChangeKind,
    term_of,
)
from shoal.consensus.ledger.epochs import (
    EPOCH_PARAMETERS_BYTES_MAX,
    EpochRecord,
    first_epoch,
    ledger_digest_of,
    read_epoch,
)
from shoal.consensus.ledger.evidence import Evict
from shoal.consensus.ledger.fields import DIGEST_BYTES, ID_BYTES, Reader, blob, u8, u16, u64
from shoal.consensus.ledger.members import MemberRecord, enter, invitation_refusal, read_member
from shoal.consensus.ledger.oversight import CostReport, Oversight, Restore, read_oversight
from shoal.consensus.ledger.records import Checkpoint, Join, Leave, Null, Operation
from shoal.consensus.ledger.validators import STABILITY_INTERVAL
from shoal.consensus.quorum import VALIDATORS_MAX, faults, quorum

MEMBERS_MAX = 1024
DEPARTED_MAX = 1024
INVITERS_MAX = 1024
# Digests of executed operations that are kept. The heights of checkpoints and the times of joins
# and leaves already make each operation single-use; this only lets a repeated one be refused for
# the right reason.
RECENT_OPERATIONS = 256
LEDGER_BYTES_MAX = 832 * 1024
# Open changes stored per validator; a further one displaces its oldest.
OPEN_CHANGES_MAX = 8
# A snapshot's version, by whether it has admissions, oversight and inviters.
_VERSIONS = {(bool(n & 1), bool(n & 2), bool(n & 4)): 3 + n for n in range(8)}


class Eviction(IntEnum):
    """Why a member was evicted: evidence, a vote by operators, or the objections of a quorum. Each
    value is stored as the time at which the member "left", later than any valid Join or Leave.
    """

    HARM = 2**64 - 3
    PEOPLE = 2**64 - 2
    EVIDENCE = 2**64 - 1


@dataclass(frozen=True, slots=True)
class Executed:
    """The operation changed the ledger (or was the null operation)."""


@dataclass(frozen=True, slots=True)
class Rejected:
    """The operation was ordered but had no effect, for the same reason on every replica."""

    reason: str


Result = Executed | Rejected


class Ledger:
    """Members, validators, the last checkpoint, and what makes operations single-use."""

    def __init__(self, epoch: EpochRecord, interval: int = STABILITY_INTERVAL) -> None:
        self.mesh_id = epoch.mesh_id
        self.interval = interval
        self.epoch = epoch
        self.sequence = 0
        self.height = 0
        self.record_digest = epoch.mesh_id
        self.round = 0
        self.members: dict[bytes, MemberRecord] = {}
        self.departed: dict[bytes, int] = {}
        self.recent: dict[bytes, None] = {}
        # The sequence at which the current epoch ends, 0 if none is set; who becomes a validator
        # (True) or ceases to be one (False) then, in the order decided; the parameters that apply
        # from then on; and the digests of the changes that each validator approves.
        self.boundary = 0
        self.turns: dict[bytes, bool] = {}
        self.next_parameters: bytes | None = None
        self.approvals: dict[bytes, tuple[bytes, ...]] = {}
        self.admissions = Admissions()
        # Who first invited each member, oldest first. It outlasts both memberships, so that leaving
        # does not hide who brought in a member's own invitees.
        self.inviters: dict[bytes, bytes] = {}
        self.oversight = Oversight(is_dormant=True)

    @classmethod
    def genesis(
        cls,
        mesh_id: bytes,
        members: Iterable[tuple[bytes, MemberRecord]],
        validators: Iterable[bytes],
        interval: int = STABILITY_INTERVAL,
        approval: Approval = Approval.NEVER,
        *,
        has_oversight: bool = False,
    ) -> Ledger:
        """The state before sequence 1: the genesis members and validators, no checkpoint."""
        ledger = cls(first_epoch(mesh_id, validators), interval)
        ledger.admissions = Admissions(approval)
        ledger.oversight = Oversight(is_dormant=not has_oversight)
        ledger.members = dict(sorted(members, key=lambda item: item[0]))
        if len(ledger.members) > MEMBERS_MAX:
            raise ValueError(f"a mesh can have at most {MEMBERS_MAX} members")
        return ledger

    def check(self, operation: Operation, digest: bytes) -> str | None:
        """Why executing this operation now would be rejected, or None."""
        return "already-executed" if digest in self.recent else self.refusal(operation)

    def refusal(self, operation: Operation) -> str | None:
        """Like `check`, except that the operation may have been executed before."""
        match operation:
            case Checkpoint(record, _):
                if record.height != self.height + 1:
                    return "stale-height" if record.height <= self.height else "future-height"
                return None if record.parent == self.record_digest else "wrong-parent"
            case Join():
                return self._check_join(operation)
            case Leave():
                known = self.members.get(operation.member)
                if known is None:
                    return "not-a-member"
                if operation.time_ms <= known.time_ms:
                    return "stale-time"
                if operation.time_ms >= Eviction.HARM:
                    return "bad-time"
                return self._check_removal(operation.member)
            case Evict():
                if operation.member not in self.members:
                    return "not-a-member"
                return self._check_removal(operation.member)
            case Approve():
                return self._check_approval(operation)
            case Null():
                return None

    def _check_join(self, join: Join) -> str | None:
        known = self.members.get(join.member)
        last = known.time_ms if known else self.departed.get(join.member, -1)
        if last >= Eviction.HARM:
            return "evicted"
        if join.time_ms <= last:
            return "stale-time"
        if join.time_ms >= Eviction.HARM:
            return "bad-time"
        if reason := invitation_refusal(self.members, join):
            return reason
        if known is not None or join.invitation is None:
            return None
        if len(self.members) >= MEMBERS_MAX:
            return "members-full"
        inviter = join.invitation.inviter
        decides = self.epoch.keys == (inviter,)
        is_allowed = self.admissions.allows(join.member, inviter, self.members, decides=decides)
        return None if is_allowed else NEEDS_APPROVAL

    @property
    def contributors(self) -> Mapping[bytes, MemberRecord]:
        """The members whose updates count: those that are not suspended, if any is left."""
        if not (suspended := self.oversight.suspended):
            return self.members
        return {n: each for n, each in self.members.items() if n not in suspended} or self.members

    @property
    def last_restore(self) -> Restore:
        """The newest decision to restore a checkpoint."""
        return self.oversight.restore

    def judges(self, member: bytes) -> set[bytes]:
        """The members whose objections to this one count."""
        return {n for n, each in self.contributors.items() if each.shard_tokens} - {member}

    def coming_validators(self) -> set[bytes]:
        """The voting set after all queued changes."""
        keys = set(self.epoch.keys)
        for member, votes in self.turns.items():
            keys = keys | {member} if votes else keys - {member}
        return keys

    def is_evicted(self, member: bytes) -> bool:
        """Whether this key is permanently barred."""
        return self.departed.get(member, 0) >= Eviction.HARM

    def evictions(self) -> dict[bytes, Eviction]:
        """The members that are permanently barred, each with the reason."""
        return {who: Eviction(time) for who, time in self.departed.items() if self.is_evicted(who)}

    def _check_removal(self, member: bytes) -> str | None:
        return "last-validator" if self.coming_validators() == {member} else None

    def _check_approval(self, approve: Approve) -> str | None:
        change = approve.change
        if change.kind in OF_ANY_MEMBER:
            return self._check_opinion(change, approve.validator)
        if approve.epoch != self.epoch.number or approve.validator not in self.epoch.keys:
            return "wrong-epoch"
        if change.kind is ChangeKind.OBJECT and change.term != term_of(self.height):
            return "wrong-term"
        if change.digest in self.approvals.get(approve.validator, ()):
            return "already-approved"
        if change.kind is ChangeKind.PARAMETERS:
            return None
        if change.kind is ChangeKind.ADMIT:
            return self._check_admission(change.member)
        if change.kind in RESTORING:
            reason = self._check_restore(change)
            if reason or change.member == NOBODY:
                return reason
        coming = self.coming_validators()
        if change.member not in self.members:
            return "not-a-member"
        match change.kind:
            case ChangeKind.PROMOTE:
                if change.member in coming:
                    return "validator-already"
                if not self.members[change.member].validates:
                    return "not-willing"
                return "validators-full" if len(coming) >= VALIDATORS_MAX else None
            case ChangeKind.SET_ASIDE:
                return None if self.judges(change.member) else "last-contributor"
            case ChangeKind.DEMOTE if change.member not in coming:
                return "no-validator"
            case _:
                return self._check_removal(change.member)

    def _check_opinion(self, change: Change, judge: bytes) -> str | None:
        is_collapse = change.kind is ChangeKind.SUSPEND and change.member == NOBODY
        if change.member not in self.members and not is_collapse:
            return "not-a-member"
        if change.height > self.height:
            return "future-height"
        if change.kind is ChangeKind.REPORT:
            return self.oversight.report_refusal(change, judge, self.judges(change.member))
        return self.oversight.refusal(change, judge, self.judges(change.member))

    def _check_restore(self, change: Change) -> str | None:
        if change.term != self.oversight.restore.number + 1:
            return "wrong-restore"
        return "future-height" if change.height > self.height else None

    def _check_admission(self, node: bytes) -> str | None:
        admissions = self.admissions
        if node in self.oversight.suspended:
            return None
        if admissions.approval is Approval.NEVER:
            return "no-approval-needed"
        if self.is_evicted(node):
            return "evicted"
        is_member = node in self.members and node not in admissions.sponsors
        return "admitted-already" if is_member or node in admissions.approved else None

    def execute(self, sequence: int, operation: Operation, digest: bytes) -> Result:
        """Apply the operation decided at this sequence, which must be the next one."""
        assert sequence == self.sequence + 1, "operations execute in sequence order"
        reason = self.check(operation, digest)
        self.sequence = sequence
        if not isinstance(operation, Null):
            if reason != "already-executed":
                self.recent[digest] = None
                if len(self.recent) > RECENT_OPERATIONS:
                    del self.recent[next(iter(self.recent))]
            if reason is None:
                self._apply(operation)
        self._set_boundary()
        if sequence == self.boundary:
            self._start_epoch()
        return Executed() if reason is None else Rejected(reason)

    def _apply(self, operation: Operation) -> None:
        match operation:
            case Checkpoint(record, _):
                self.height, self.record_digest = record.height, record.digest
                self.round = record.round
                senders = (entry.member for entry in record.cut)
                self.oversight.committed(record.height, senders, self.members)
            case Join():
                self.departed.pop(operation.member, None)
                if operation.member not in self.members and operation.invitation is not None:
                    inviter = operation.invitation.inviter
                    decides = self.epoch.keys == (inviter,)
                    self.admissions.enter(operation.member, inviter, decides=decides)
                    if operation.records_inviter:
                        self._remember_inviter(operation.member, inviter)
                enter(self.members, operation)
            case Leave():
                self._remove(operation.member, operation.time_ms)
            case Evict():
                self._remove(operation.member, Eviction.EVIDENCE)
            case Approve(change=change) if change.kind is ChangeKind.SUSPEND:
                self.oversight.wake(self.members)
                self.oversight.object_to(change, operation.validator, self.judges(change.member))
            case Approve(change=change) if change.kind is ChangeKind.REPORT:
                self.oversight.wake(self.members)
                report = CostReport(change.height, change.cost)
                self.oversight.reports[change.member, operation.validator] = report
            case Approve():
                self._count_approval(operation)
            case Null():
                pass

    def _remove(self, member: bytes, time_ms: int) -> None:
        """Remove a member at once; a validator still votes until the epoch ends."""
        del self.members[member]
        self.admissions.sponsors.pop(member, None)
        self.oversight.forget(member)
        self.turns.pop(member, None)
        if member in self.epoch.keys:
            self.turns[member] = False
        self._remember_departed(member, time_ms)

    def _count_approval(self, approve: Approve) -> None:
        digest = approve.change.digest
        theirs = (*self.approvals.get(approve.validator, ()), digest)
        self.approvals[approve.validator] = theirs[-OPEN_CHANGES_MAX:]
        count = sum(digest in changes for changes in self.approvals.values())
        if count < quorum(len(self.epoch.keys)):
            return
        for validator, changes in self.approvals.items():
            self.approvals[validator] = tuple(other for other in changes if other != digest)
        self._decide(approve.change)

    def _decide(self, change: Change) -> None:
        match change.kind:
            case ChangeKind.PROMOTE:
                self._turn(change.member, votes=True)
            case ChangeKind.DEMOTE:
                self._turn(change.member, votes=False)
            case ChangeKind.EXPEL:
                self._remove(change.member, Eviction.PEOPLE)
            case ChangeKind.OBJECT:
                self._remove(change.member, Eviction.HARM)
            case ChangeKind.PARAMETERS:
                self.next_parameters = change.parameters
            case ChangeKind.RESTORE | ChangeKind.SET_ASIDE:
                self.oversight.wake(self.members)
                self.oversight.decide_restore(change)
                if change.kind is ChangeKind.RESTORE and change.member != NOBODY:
                    self._remove(change.member, Eviction.PEOPLE)
            case ChangeKind.ADMIT if change.member in self.oversight.suspended:
                self.oversight.reinstate(change.member)
            case ChangeKind.ADMIT:
                self.admissions.approve(change.member, is_member=change.member in self.members)

    def _turn(self, member: bytes, *, votes: bool) -> None:
        self.turns.pop(member, None)
        if votes != (member in self.epoch.keys):
            self.turns[member] = votes

    def _set_boundary(self) -> None:
        """End the epoch at the next stability point, unless its end is already set.

        The epoch ends even if the change is revoked before then. That voids the approvals which
        decided it, so they cannot be counted a second time.
        """
        if not self.boundary and (self.turns or self.next_parameters is not None):
            self.boundary = -(-self.sequence // self.interval) * self.interval

    def _start_epoch(self) -> None:
        """Start the next epoch with the queued changes, as many as one epoch may make.

        At most max(1, f) validators change at a time, so that most of a quorum of the new set has
        seen the old one's last decisions. The rest waits for the next stability point.
        """
        keys = set(self.epoch.keys)
        left = max(1, faults(len(keys)))
        for member, votes in list(self.turns.items()):
            after = keys | {member} if votes else keys - {member}
            # Applied in the order decided, the changes could empty or overfill the set on the way;
            # one that would do so waits for the others.
            if left and 1 <= len(after) <= VALIDATORS_MAX:
                keys, left = after, left - 1
                del self.turns[member]
        self.epoch = EpochRecord(
            mesh_id=self.mesh_id,
            number=self.epoch.number + 1,
            parent=self.epoch.digest,
            start=self.sequence,
            keys=tuple(sorted(keys)),
            parameters=(
                self.epoch.parameters if self.next_parameters is None else self.next_parameters
            ),
        )
        self.next_parameters = None
        self.approvals = {}
        self.boundary = self.sequence + self.interval if self.turns else 0

    def _remember_inviter(self, member: bytes, inviter: bytes) -> None:
        self.inviters.setdefault(member, inviter)
        if len(self.inviters) > INVITERS_MAX:
            del self.inviters[next(iter(self.inviters))]

    def _remember_departed(self, member: bytes, time_ms: int) -> None:
        # Dropping an entry lets anyone replay that member's old Join. So the oldest is dropped,
        # whose Join is the least likely to be in anybody's queue still.
        self.departed[member] = time_ms
        if len(self.departed) > DEPARTED_MAX:
            oldest = min(self.departed, key=lambda other: (self.departed[other], other))
            del self.departed[oldest]

    def snapshot(self) -> bytes:
        """The canonical encoding of the whole state; `restore` is the inverse."""
        has_admissions = self.admissions.approval is not Approval.NEVER
        parts = [
            u8(_VERSIONS[has_admissions, not self.oversight.is_dormant, bool(self.inviters)]),
            blob(self.epoch.to_bytes()),
            u8(self.interval),
            u64(self.sequence),
            u64(self.height),
            self.record_digest,
            u64(self.round),
            u16(len(self.recent)),
            *self.recent,
            u16(len(self.members)),
        ]
        for identity, member in sorted(self.members.items()):
            parts += [identity, member.to_bytes()]
        parts.append(u16(len(self.departed)))
        parts += [identity + u64(time_ms) for identity, time_ms in sorted(self.departed.items())]
        parts += [u64(self.boundary), u16(len(self.turns))]
        parts += [member + u8(votes) for member, votes in self.turns.items()]
        parts.append(u8(self.next_parameters is not None) + blob(self.next_parameters or b""))
        parts.append(u16(len(self.approvals)))
        for validator, digests in sorted(self.approvals.items()):
            parts += [validator, u16(len(digests)), *digests]
        if has_admissions:
            parts.append(self.admissions.to_bytes(self.members))
        if not self.oversight.is_dormant:
            parts.append(self.oversight.to_bytes(is_last=not self.inviters))
        if self.inviters:
            parts += [u16(len(self.inviters)), *map(b"".join, self.inviters.items())]
        return b"".join(parts)

    @classmethod
    def restore(cls, data: bytes) -> Ledger:
        """Decode a snapshot whose digest the caller has checked; raises ConsensusError."""
        reader = Reader(data)
        epoch = _read_header(reader)
        ledger = cls(epoch, reader.u8())
        ledger.sequence, ledger.height = reader.u64(), reader.u64()
        ledger.record_digest, ledger.round = reader.take(32), reader.u64()
        for _ in range(reader.count(RECENT_OPERATIONS)):
            ledger.recent[reader.take(32)] = None
        for _ in range(reader.count(MEMBERS_MAX)):
            identity, member = read_member(reader)
            ledger.members[identity] = member
        for _ in range(reader.count(DEPARTED_MAX)):
            identity = reader.take(ID_BYTES)
            ledger.departed[identity] = reader.u64()
        ledger.boundary = reader.u64()
        for _ in range(reader.count(MEMBERS_MAX + VALIDATORS_MAX)):
            identity = reader.take(ID_BYTES)
            ledger.turns[identity] = reader.flag()
        has_parameters, parameters = reader.flag(), reader.blob(EPOCH_PARAMETERS_BYTES_MAX)
        ledger.next_parameters = parameters if has_parameters else None
        for _ in range(reader.count(VALIDATORS_MAX)):
            identity = reader.take(ID_BYTES)
            count = reader.count(OPEN_CHANGES_MAX)
            ledger.approvals[identity] = tuple(reader.take(DIGEST_BYTES) for _ in range(count))
        has_admissions, has_oversight, has_inviters = next(
            it for it, n in _VERSIONS.items() if n == data[0]
        )
        if has_admissions:
            ledger.admissions = read_admissions(reader, ledger.members)
        if has_oversight:
            ledger.oversight = read_oversight(reader)
        for _ in range(reader.count(INVITERS_MAX) if has_inviters else 0):
            identity = reader.take(ID_BYTES)
            ledger.inviters[identity] = reader.take(ID_BYTES)
        reader.end()
        if ledger.snapshot() != data:
            raise ConsensusError("not-canonical", "the ledger snapshot is not canonically encoded")
        return ledger

    def digest(self) -> bytes:
        return ledger_digest(self.snapshot())


def _read_header(reader: Reader) -> EpochRecord:
    if reader.u8() not in _VERSIONS.values():
        raise ConsensusError("unknown-version", "the ledger snapshot has an unknown format version")
    inner = Reader(reader.blob(LEDGER_BYTES_MAX))
    epoch = read_epoch(inner)
    inner.end()
    return epoch


def split_snapshot(snapshot: bytes) -> tuple[EpochRecord, bytes]:
    """The epoch record in a snapshot, and the digest of the rest; raises ConsensusError."""
    reader = Reader(snapshot)
    epoch = _read_header(reader)
    body = snapshot[5 + len(epoch.to_bytes()) :]
    return epoch, hashlib.sha256(snapshot[:1] + body).digest()


def ledger_digest(snapshot: bytes) -> bytes:
    """The digest that STABLE votes and stability certificates sign."""
    epoch, body_digest = split_snapshot(snapshot)
    return ledger_digest_of(epoch.digest, body_digest)
