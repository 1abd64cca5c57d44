"""Changes to the mesh that need a quorum of validators, and how one validator approves them.

A change (of the voting set, the members or the parameters) needs the approval of a quorum of the
current epoch's validators. Each approval is an operation of its own. The log collects them, so this
takes no second protocol, anybody can recount them later, and the ledger acts when the quorum is
complete. An approval names its epoch and does not count in the next.

An OBJECT is a change that no person approves: a node measured on its own data that the model is
better without what a member added (`evict_harmful`). This is an opinion, not proof, and an honest
node may be wrong about data unlike its own. So f + 1 objections, of which only one is sure to be
honest, are not enough: they take a full quorum, most of which is honest. Epochs have no maximum
length but opinions should expire, so an objection also names its term, a range of TERM_HEIGHTS
heights, and counts only within it.

Any member may sign SUSPEND and REPORT. They belong with RESTORE and SET_ASIDE (oversight.py).
"""

import hashlib
from dataclasses import dataclass
from enum import IntEnum

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import EPOCH_PARAMETERS_BYTES_MAX
from shoal.consensus.ledger.fields import ID_BYTES, SIGNATURE_BYTES, Reader, blob, u8, u16, u64

NOBODY = bytes(ID_BYTES)
# The length of a term in heights. Objections to a member are counted per term.
TERM_HEIGHTS = 64


class ChangeKind(IntEnum):
    """PROMOTE a member to validator, DEMOTE it, EXPEL it, put PARAMETERS in force, OBJECT to what
    a member adds to the model, ADMIT a newcomer (admission.py) or a suspended member, SUSPEND a
    member, RESTORE a checkpoint, REPORT that a member differs, or SET_ASIDE a member, which
    suspends it and restores a checkpoint."""

    PROMOTE = 1
    DEMOTE = 2
    EXPEL = 3
    PARAMETERS = 4
    OBJECT = 5
    ADMIT = 6
    SUSPEND = 7
    RESTORE = 8
    REPORT = 9
    SET_ASIDE = 10


# What a member has measured, as opposed to what a validator decides.
OF_ANY_MEMBER = (ChangeKind.SUSPEND, ChangeKind.REPORT)
RESTORING = (ChangeKind.RESTORE, ChangeKind.SET_ASIDE)
_WITH_HEIGHT = (*OF_ANY_MEMBER, *RESTORING)
_WITH_TERM = (ChangeKind.OBJECT, ChangeKind.SUSPEND, *RESTORING)


@dataclass(frozen=True, slots=True)
class Change:
    """`member` is the one concerned (NOBODY for PARAMETERS, the only kind with `parameters`);
    `term` is the term in which an OBJECT or a SUSPEND counts, or the number of a restore.

    `height` is the checkpoint to restore. A RESTORE that names a member also expels it, so that
    none of its updates can follow the restore. A REPORT states the `cost` that was measured at
    `height`. A SUSPEND of NOBODY says that the model has collapsed since then.
    """

    kind: ChangeKind
    member: bytes = NOBODY
    parameters: bytes = b""
    term: int = 0
    height: int = 0
    cost: int = 0

    def to_bytes(self) -> bytes:
        term = u64(self.term) if self.kind in _WITH_TERM else b""
        height = u64(self.height) if self.kind in _WITH_HEIGHT else b""
        cost = u16(self.cost) if self.kind is ChangeKind.REPORT else b""
        return u8(self.kind) + self.member + blob(self.parameters) + term + height + cost

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(b"SHOAL-CHANGE\x01" + self.to_bytes()).digest()


def term_of(height: int) -> int:
    """The term that contains this height."""
    return height // TERM_HEIGHTS


def objection(member: bytes, height: int) -> Change:
    """The change that a node approves if it finds `member` harmful when `height` is committed."""
    return Change(ChangeKind.OBJECT, member, term=term_of(height))


@dataclass(frozen=True, slots=True, kw_only=True)
class Approve:
    """`validator` approves the change, in this epoch only."""

    change: Change
    epoch: int
    validator: bytes
    signature: bytes = bytes(SIGNATURE_BYTES)

    def fields(self) -> bytes:
        return self.change.to_bytes() + u64(self.epoch) + self.validator

    def signed_bytes(self, mesh_id: bytes) -> bytes:
        return b"SHOAL-APPROVE\x01" + mesh_id + self.fields()


def read_change(reader: Reader) -> Change:
    """Read one change; raises ConsensusError."""
    number = reader.u8()
    if number not in ChangeKind.__members__.values():
        raise ConsensusError(
            "unknown-change", f"the proposed change to the mesh has the unknown type {number}"
        )
    kind = ChangeKind(number)
    change = Change(
        kind,
        reader.take(ID_BYTES),
        reader.blob(EPOCH_PARAMETERS_BYTES_MAX),
        reader.u64() if kind in _WITH_TERM else 0,
        reader.u64() if kind in _WITH_HEIGHT else 0,
        reader.u16() if kind is ChangeKind.REPORT else 0,
    )
    is_unnamed = change.member == NOBODY
    may_be_either = kind in (ChangeKind.RESTORE, ChangeKind.SUSPEND)
    if not may_be_either and (kind is ChangeKind.PARAMETERS) != is_unnamed:
        raise ConsensusError(
            "bad-change",
            "a proposed change to the mesh must concern either one member or the mesh parameters",
        )
    if change.parameters and change.kind is not ChangeKind.PARAMETERS:
        raise ConsensusError(
            "bad-change", "a proposed change of membership must not also change mesh parameters"
        )
    return change


def read_approve(reader: Reader) -> Approve:
    """Read one approval; raises ConsensusError."""
    return Approve(
        change=read_change(reader),
        epoch=reader.u64(),
        validator=reader.take(ID_BYTES),
        signature=reader.take(SIGNATURE_BYTES),
    )
