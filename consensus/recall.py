"""Recover from lost state: validators store each other's newest votes.

A validator that runs on a new disk, an older copy or a truncated log could contradict votes that it
has forgotten, and nothing in its own directory reveals this. So each validator stores the newest
votes of every other one (`SeenVotes`). A starting validator follows the log without voting, asks
the others which of its votes they hold, and votes only when enough have answered (`Recall`). Those
votes bear its own signature, so nobody can stop it with a false claim.

The newest vote of each kind is enough: a disk that has it also has the earlier ones, or they are
below its watermark, where none of its votes can count any more.
"""

from collections.abc import Iterable, Mapping
from struct import Struct

from shoal.consensus.attest import PREFIX as ATTESTOR
from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import DIGEST_BYTES, Reader
from shoal.consensus.ledger.validators import Validators, Verify
from shoal.consensus.ledger.votes import VOTE_BYTES, Vote, VoteKind, read_vote
from shoal.consensus.pbft.messages import (
    VIEW_CHANGE,
    VIEW_CHANGE_DOMAIN,
    parse_view_change,
    sealed_bytes,
)
from shoal.consensus.pbft.state import PREFIX as REPLICA
from shoal.consensus.replica import Replica

PREFIX, START = "heard/", "start"
# A VIEW-CHANGE of 31 validators with a full window has about 50 KiB.
HELD_BYTES_MAX = 1 << 17
KINDS = (*VoteKind, VIEW_CHANGE)
# Kind, epoch, view and sequence of a vote; a VIEW-CHANGE has something else in the last place.
_PLACE = Struct(">BQQQ")
# Votes that belong to a view. The others are numbered by their subject.
_OF_A_VIEW = (VoteKind.PRE_PREPARE, VoteKind.PREPARE, VoteKind.COMMIT)
_OF_A_HEIGHT = (VoteKind.ATTEST, VoteKind.CANDIDATE)


class SeenVotes:
    """The newest votes of each validator, as received on its own link.

    Also stores the newest start of each member's key, a signed statement that is opaque here.
    """

    def __init__(self, rows: Mapping[str, bytes]) -> None:
        """rows: everything ever persisted."""
        self._newest = {key: row for key, row in rows.items() if key.startswith(PREFIX)}
        self._unwritten: dict[str, bytes | None] = {}

    def note(self, sender: bytes, data: bytes) -> None:
        """Remember a message if it is the sender's newest vote of its kind."""
        kind = data[0] if data else 0
        # Without the operation or the record that a proposal brings along.
        vote = data if kind == VIEW_CHANGE else data[:VOTE_BYTES]
        if kind not in KINDS or not _PLACE.size <= len(vote) <= HELD_BYTES_MAX:
            return
        key = f"{PREFIX}{sender.hex()}/{kind}"
        known = self._newest.get(key)
        if known is None or _order(known) < _order(vote):
            self._newest[key] = self._unwritten[key] = vote

    def note_start(self, member: bytes, statement: bytes) -> None:
        """Remember the newest start of a key."""
        key = f"{PREFIX}{member.hex()}/{START}"
        self._newest[key] = self._unwritten[key] = statement

    def starts(self) -> list[bytes]:
        """The newest start of every key."""
        return [row for key, row in self._newest.items() if key.endswith(START)]

    def unwritten(self) -> dict[str, bytes | None]:
        """The rows that have changed since the last call, to be written with the next
        transaction."""
        rows, self._unwritten = self._unwritten, {}
        return rows

    def of(self, member: bytes) -> tuple[bytes, ...]:
        """The newest votes of this member."""
        rows = (self._newest.get(f"{PREFIX}{member.hex()}/{int(kind)}") for kind in KINDS)
        return tuple(row for row in rows if row is not None)


class Recall:
    """Decides whether a starting validator still has every vote that it signed."""

    def __init__(
        self, me: bytes, replica: Replica, rows: Mapping[str, bytes], verify: Verify
    ) -> None:
        """replica: as restored from these rows, before its first step."""
        self._me = me
        self._mesh_id = replica.validators.mesh_id
        self._verify = verify
        self._state = replica.inspect()
        self._rows = {
            key: row[:DIGEST_BYTES]
            for key, row in rows.items()
            if key.startswith((f"{REPLICA}vote/", f"{ATTESTOR}vote/"))
        }
        self._answered: set[bytes] = set()

    def knows(self, held: Iterable[bytes]) -> bool:
        """Whether every vote in `held` that this validator really signed is known on its disk."""
        return all(map(self._is_known, held))

    def answered(self, member: bytes) -> None:
        """Record that this member holds no votes that are unknown here."""
        self._answered.add(member)

    def lacks(self, member: bytes) -> bool:
        """Whether this member has not answered yet."""
        return member not in self._answered

    def is_complete(self, validators: Validators) -> bool:
        """Whether enough members have answered.

        A validator needs enough to form a quorum with it; any other member needs f + 1, so that one
        of them is honest.
        """
        answers = len(self._answered.intersection(validators.keys))
        if self._me in validators.keys:
            return answers >= validators.quorum - 1
        return answers >= validators.weak

    def _is_known(self, data: bytes) -> bool:
        try:
            if data[:1] == bytes([VIEW_CHANGE]):
                change = parse_view_change(data[1:])
                signed = sealed_bytes(VIEW_CHANGE_DOMAIN, self._mesh_id, change.body())
                signature = change.signature
                place = (change.epoch, change.view)
                known = place <= (self._state.epoch, self._state.view)
            else:
                reader = Reader(data)
                vote = read_vote(VoteKind(reader.u8()), reader)
                signed, signature = vote.signed_bytes(self._mesh_id), vote.signature
                known = self._remembers(vote)
        except ConsensusError, ValueError:
            return True
        return known or not self._verify(self._me, signed, signature)

    def _remembers(self, vote: Vote) -> bool:
        state = self._state
        if vote.epoch != state.epoch:
            return vote.epoch < state.epoch
        if vote.kind in _OF_A_VIEW and vote.view != state.view:
            return vote.view < state.view
        if vote.sequence <= (state.height if vote.kind in _OF_A_HEIGHT else state.low):
            return True
        family = ATTESTOR if vote.kind in _OF_A_HEIGHT else REPLICA
        place = f"{vote.epoch}/{int(vote.kind)}/{vote.view}/{vote.sequence}"
        return self._rows.get(f"{family}vote/{place}") == vote.digest


def _order(data: bytes) -> tuple[int, ...]:
    """A sort key by which the newer of two votes of one kind is larger."""
    kind, epoch, view, sequence = _PLACE.unpack_from(data)
    if kind == VIEW_CHANGE:
        return epoch, view
    return (epoch, view, sequence) if kind in _OF_A_VIEW else (epoch, sequence, view)
