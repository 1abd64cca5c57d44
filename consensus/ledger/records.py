"""The operations that PBFT orders, and the record of one model checkpoint.

Each operation has exactly one encoding; replicas vote on its digest.

- `Checkpoint` carries a record (the deltas in the cut, the Merkle root of the resulting anchor,
  the next epoch's parameters as opaque bytes) and the attestation certificate: Q validators
  recomputed that root before the record was submitted to PBFT (attest.py).
- `Join` and `Leave` are signed by the member that they concern. Their `time_ms` also makes them
  single-use: for the same member the ledger accepts only a later one. Newcomers join with an
  invitation (invitations.py).
- `Evict` carries evidence (evidence.py), `Approve` one validator's approval of a change of the
  mesh (changes.py).
- The empty string is the null operation that fills gaps after a view change (PBFT 4.4).
"""

import hashlib
from dataclasses import dataclass
from itertools import pairwise

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import Certificate, read_certificate
from shoal.consensus.ledger.changes import Approve, read_approve
from shoal.consensus.ledger.evidence import Evict, read_evict
from shoal.consensus.ledger.fields import ID_BYTES, SIGNATURE_BYTES, Reader, blob, u8, u16, u32, u64
from shoal.consensus.ledger.invitations import Invitation, read_invitation

OPERATION_BYTES_MAX = 384 * 1024
CUT_MAX = 4096
PARAMETERS_BYTES_MAX = 64 * 1024
ADDRESS_BYTES_MAX = 255
SHARE_PERMILLE_MAX = 1000

_CHECKPOINT, _JOIN, _LEAVE, _EVICT, _APPROVE = range(1, 6)


@dataclass(frozen=True, slots=True)
class CutEntry:
    """One delta in the cut: the member's key, its sequence number, the delta's id."""

    member: bytes
    sequence: int
    delta_id: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointRecord:
    """One model checkpoint. `parent` is the previous record's digest, the mesh id at height 1."""

    mesh_id: bytes
    height: int
    parent: bytes
    round: int
    proposer: bytes
    attempt: int
    anchor_root: bytes
    cut: tuple[CutEntry, ...]
    parameters: bytes

    def to_bytes(self) -> bytes:
        entries = b"".join(e.member + u64(e.sequence) + e.delta_id for e in self.cut)
        return b"".join(
            (
                self.mesh_id,
                u64(self.height),
                self.parent,
                u64(self.round),
                self.proposer,
                u32(self.attempt),
                self.anchor_root,
                u16(len(self.cut)),
                entries,
                blob(self.parameters),
            )
        )

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(b"SHOAL-RECORD\x01" + self.to_bytes()).digest()


def read_record(reader: Reader) -> CheckpointRecord:
    """Read one record; raises ConsensusError for height 0 or an unsorted cut."""
    mesh_id, height, parent = reader.take(ID_BYTES), reader.u64(), reader.take(32)
    round_, proposer, attempt = reader.u64(), reader.take(ID_BYTES), reader.u32()
    anchor_root = reader.take(32)
    cut = tuple(
        CutEntry(reader.take(ID_BYTES), reader.u64(), reader.take(32))
        for _ in range(reader.count(CUT_MAX))
    )
    parameters = reader.blob(PARAMETERS_BYTES_MAX)
    if height == 0:
        raise ConsensusError(
            "bad-height",
            "a checkpoint cannot have the number 0, which is reserved for the initial model",
        )
    keys = [(entry.member, entry.sequence) for entry in cut]
    if any(first >= second for first, second in pairwise(keys)):
        raise ConsensusError("unsorted-cut", "the checkpoint's deltas are repeated or unsorted")
    if round_ != max((entry.sequence for entry in cut), default=0):
        raise ConsensusError(
            "bad-round",
            "the checkpoint's round number differs from the latest round among its deltas",
        )
    return CheckpointRecord(
        mesh_id=mesh_id,
        height=height,
        parent=parent,
        round=round_,
        proposer=proposer,
        attempt=attempt,
        anchor_root=anchor_root,
        cut=cut,
        parameters=parameters,
    )


def parse_record(data: bytes) -> CheckpointRecord:
    """Decode a record, the inverse of `to_bytes`; raises ConsensusError."""
    reader = Reader(data)
    record = read_record(reader)
    reader.end()
    return record


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A record and the ATTEST certificate over its digest (view = attempt, sequence = height)."""

    record: CheckpointRecord
    attestation: Certificate


@dataclass(frozen=True, slots=True, kw_only=True)
class Join:
    """`member` wants to take part, with its address, declared amount of data and share in ‰.

    `validates`: it is willing to vote, which the validators still have to approve. A newcomer
    needs an `invitation`; a member that only changes its address does not. `records_inviter` is
    False in the Joins that earlier releases have stored, which must still give the same ledger.
    """

    member: bytes
    address: str
    shard_tokens: int
    share_permille: int
    time_ms: int
    validates: bool = True
    invitation: Invitation | None = None
    records_inviter: bool = True
    signature: bytes = bytes(SIGNATURE_BYTES)

    def fields(self) -> bytes:
        address = self.address.encode()
        return b"".join(
            (
                self.member,
                u8(len(address)),
                address,
                u64(self.shard_tokens),
                u16(self.share_permille),
                u64(self.time_ms),
                u8(self.validates),
                u8(0 if self.invitation is None else 1 + self.records_inviter),
                self.invitation.to_bytes() if self.invitation is not None else b"",
            )
        )

    def signed_bytes(self, mesh_id: bytes) -> bytes:
        return b"SHOAL-JOIN\x02" + mesh_id + self.fields()


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """`member` leaves the mesh."""

    member: bytes
    time_ms: int
    signature: bytes = bytes(SIGNATURE_BYTES)

    def signed_bytes(self, mesh_id: bytes) -> bytes:
        return b"SHOAL-LEAVE\x01" + mesh_id + self.member + u64(self.time_ms)


@dataclass(frozen=True, slots=True)
class Null:
    """Fills a slot without a prepared operation; executing it has no effect."""


Operation = Checkpoint | Join | Leave | Evict | Approve | Null


def operation_bytes(operation: Operation) -> bytes:
    """The canonical encoding of an operation; `parse_operation` is the inverse."""
    match operation:
        case Checkpoint(record, attestation):
            return u8(_CHECKPOINT) + record.to_bytes() + attestation.to_bytes()
        case Join():
            return u8(_JOIN) + operation.fields() + operation.signature
        case Leave():
            return u8(_LEAVE) + operation.member + u64(operation.time_ms) + operation.signature
        case Evict():
            return u8(_EVICT) + operation.fields()
        case Approve():
            return u8(_APPROVE) + operation.fields() + operation.signature
        case Null():
            return b""


def _read_join(reader: Reader) -> Join:
    member = reader.take(ID_BYTES)
    try:
        address = reader.take(reader.u8()).decode()
    except UnicodeDecodeError as error:
        raise ConsensusError("bad-address", "the member's address is not valid UTF-8") from error
    if not address.isprintable() or not address:
        raise ConsensusError(
            "bad-address", "the member's address is empty or has unprintable characters"
        )
    shard_tokens, share_permille, time_ms = reader.u64(), reader.u16(), reader.u64()
    if share_permille > SHARE_PERMILLE_MAX:
        raise ConsensusError(
            "bad-share",
            f"the member claims to train for {share_permille} thousandths of the time, which is "
            "more than all of it",
        )
    validates, form = reader.flag(), reader.u8()
    if form > 2:
        raise ConsensusError("bad-flag", f"the member's invitation has the unknown form {form}")
    return Join(
        member=member,
        address=address,
        shard_tokens=shard_tokens,
        share_permille=share_permille,
        time_ms=time_ms,
        validates=validates,
        invitation=read_invitation(reader) if form else None,
        records_inviter=form != 1,
        signature=reader.take(SIGNATURE_BYTES),
    )


def parse_operation(data: bytes) -> Operation:
    """Decode an operation, the inverse of `operation_bytes`; raises ConsensusError."""
    if len(data) > OPERATION_BYTES_MAX:
        raise ConsensusError(
            "too-large",
            f"the consensus operation has {len(data)} bytes; the limit is {OPERATION_BYTES_MAX}",
        )
    if not data:
        return Null()
    reader = Reader(data)
    kind = reader.u8()
    operation: Operation
    if kind == _CHECKPOINT:
        operation = Checkpoint(read_record(reader), read_certificate(reader))
    elif kind == _JOIN:
        operation = _read_join(reader)
    elif kind == _LEAVE:
        member, time_ms = reader.take(ID_BYTES), reader.u64()
        signature = reader.take(SIGNATURE_BYTES)
        operation = Leave(member=member, time_ms=time_ms, signature=signature)
    elif kind == _EVICT:
        operation = read_evict(reader)
    elif kind == _APPROVE:
        operation = read_approve(reader)
    else:
        raise ConsensusError(
            "unknown-operation", f"the consensus operation has the unknown type {kind}"
        )
    reader.end()
    return operation


def operation_digest(data: bytes) -> bytes:
    """The digest that replicas vote on: SHA-256 of a domain tag and the operation's bytes."""
    return hashlib.sha256(b"SHOAL-OPERATION\x01" + data).digest()


NULL_DIGEST = operation_digest(b"")
