"""Evidence: two conflicting signed statements, which an honest member never makes.

Anyone with the keys of the epoch that it names can check evidence, which depends on neither
judgement nor timing. So the operation is valid by its bytes alone, and every replica evicts the
Byzantine node. An honest node cannot be accused, because its signed statements are durable before
they are sent: after a crash it repeats the same one.

There are three kinds: two votes for one place in the log, two VIEW-CHANGEs for one view, and two
statements of another part of the node (deltas with one sequence number, two processes with one
key). The last kind needs a reader from outside, since this folder knows nothing of deltas or links.
"""

from dataclasses import dataclass
from enum import IntEnum

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import ID_BYTES, Reader, blob, u8
from shoal.consensus.ledger.validators import ReadStatement, Statement, Validators, Verifier
from shoal.consensus.ledger.votes import Vote, VoteKind, read_vote

# A VIEW-CHANGE of 31 validators with sixteen prepared certificates is about 35 KiB.
STATEMENT_BYTES_MAX = 128 * 1024
# Evidence counts for this many epochs, including the current one, so their sets are kept.
EVIDENCE_EPOCHS = 4


class ProofKind(IntEnum):
    """The type of the two statements."""

    VOTES = 1
    VIEW_CHANGES = 2
    STATEMENTS = 3


@dataclass(frozen=True, slots=True)
class Evict:
    """`member` signed both statements, so it is evicted permanently."""

    member: bytes
    proof: ProofKind
    first: bytes
    second: bytes

    def fields(self) -> bytes:
        return self.member + u8(self.proof) + blob(self.first) + blob(self.second)


def read_evict(reader: Reader) -> Evict:
    """Read one eviction; raises ConsensusError."""
    member, number = reader.take(ID_BYTES), reader.u8()
    if number not in ProofKind.__members__.values():
        raise ConsensusError(
            "unknown-evidence",
            f"the evidence of a member's misbehavior has the unknown type {number}",
        )
    first, second = reader.blob(STATEMENT_BYTES_MAX), reader.blob(STATEMENT_BYTES_MAX)
    return Evict(member, ProofKind(number), first, second)


def evidence_of_votes(first: Vote, second: Vote, key: bytes) -> Evict:
    """Two votes of one signer for one place, in the same order whoever saw which one first."""
    one, other = sorted((first.to_bytes(), second.to_bytes()))
    return Evict(key, ProofKind.VOTES, one, other)


def check_evidence(evict: Evict, verifier: Verifier, view_change: ReadStatement) -> str | None:
    """The reason why the evidence proves nothing; None if it is valid.

    `view_change` reads VIEW-CHANGEs (messages.py depends on this module, not the reverse).
    """
    if evict.first >= evict.second:
        return "evidence-not-canonical"
    match evict.proof:
        case ProofKind.VOTES:
            statements = [_read_vote(data, verifier) for data in (evict.first, evict.second)]
        case ProofKind.VIEW_CHANGES:
            statements = [view_change(data) for data in (evict.first, evict.second)]
        case ProofKind.STATEMENTS:
            read = verifier.read_statement
            statements = [read(data) if read else None for data in (evict.first, evict.second)]
    first, second = statements
    if first is None or second is None:
        return "evidence-invalid"
    if (first.author, first.place) != (second.author, second.place):
        return "evidence-of-two-things"
    if first.author != evict.member:
        return "evidence-of-somebody-else"
    return "evidence-of-nothing" if first.content == second.content else None


def set_of(epoch: int, verifier: Verifier) -> Validators | None:
    """The voting set of this epoch, or None if it is older than the last EVIDENCE_EPOCHS."""
    return next((known for known in verifier.recent if known.epoch == epoch), None)


def _read_vote(data: bytes, verifier: Verifier) -> Statement | None:
    try:
        reader = Reader(data)
        kind = reader.u8()
        if kind not in VoteKind.__members__.values():
            return None
        vote = read_vote(VoteKind(kind), reader)
        reader.end()
    except ConsensusError:
        return None
    validators = set_of(vote.epoch, verifier)
    if validators is None or not 0 <= vote.signer < validators.n:
        return None
    key = validators.keys[vote.signer]
    if not verifier.verify(key, vote.signed_bytes(validators.mesh_id), vote.signature):
        return None
    return Statement(key, data[:25], vote.digest)
