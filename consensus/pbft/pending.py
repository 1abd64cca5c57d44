"""Operations that wait to be ordered, oldest first, within bounds.

Every validator queues an operation that it receives, not only the primary. Each one starts its
timer, so a primary that ignores the operation loses its view. The queue is bounded in number and
in bytes, per origin (the member, or the proposer of a checkpoint) and in total.
"""

from dataclasses import dataclass

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.changes import Approve
from shoal.consensus.ledger.evidence import Evict
from shoal.consensus.ledger.records import Checkpoint, Join, Leave, Null, Operation

PENDING_MAX = 1024
PENDING_PER_ORIGIN_MAX = 8
PENDING_BYTES_MAX = 16 * 1024 * 1024


def origin(operation: Operation) -> bytes:
    """The member whose share of the queue the operation counts against."""
    match operation:
        case Checkpoint(record, _):
            return record.proposer
        case Join(invitation=invitation) if invitation is not None:
            # Anybody can make up any number of newcomers, so their Joins count against the
            # inviter.
            return b"invited/" + invitation.inviter
        case Join() | Leave():
            return operation.member
        case Evict():
            # Not the share of the accused, which could keep it full.
            return b"evict/" + operation.member
        case Approve():
            return operation.validator
        case Null():
            return b""


@dataclass(frozen=True, slots=True)
class Waiting:
    """One pending operation."""

    operation: Operation
    data: bytes


class Pending:
    """A queue in order of arrival, addressed by operation digest."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, Waiting] = {}
        self._bytes = 0

    def __contains__(self, digest: object) -> bool:
        return digest in self._waiting

    def __len__(self) -> int:
        return len(self._waiting)

    def items(self) -> list[tuple[bytes, Waiting]]:
        """(digest, operation) pairs, oldest first."""
        return list(self._waiting.items())

    def oldest(self) -> bytes | None:
        return next(iter(self._waiting), None)

    def body(self, digest: bytes) -> bytes | None:
        waiting = self._waiting.get(digest)
        return waiting.data if waiting else None

    def add(self, digest: bytes, operation: Operation, data: bytes) -> None:
        """Raises ConsensusError("queue-full") where a bound would be crossed."""
        whose = origin(operation)
        theirs = sum(origin(waiting.operation) == whose for waiting in self._waiting.values())
        full = len(self._waiting) >= PENDING_MAX or self._bytes + len(data) > PENDING_BYTES_MAX
        if full or theirs >= PENDING_PER_ORIGIN_MAX:
            raise ConsensusError(
                "queue-full",
                "too many operations are already waiting for the validators to commit them",
            )
        self._waiting[digest] = Waiting(operation, data)
        self._bytes += len(data)

    def discard(self, digest: bytes) -> None:
        waiting = self._waiting.pop(digest, None)
        if waiting is not None:
            self._bytes -= len(waiting.data)
