"""SafetyRules: the only holder of the signing key, and the record of every vote made with it.

A validator that signs two different digests for one (kind, epoch, view, sequence) is Byzantine,
whatever its intention. So all signatures are made here, and each vote is stored in the same
transaction as the step that sends it. Asking for a vote again returns the old signature or fails an
assertion, never a different vote. At a restart the rows are loaded before anything else happens.
"""

from collections.abc import Callable, Mapping

from shoal.consensus.ledger.fields import DIGEST_BYTES
from shoal.consensus.ledger.validators import Sign, Validators
from shoal.consensus.ledger.votes import Vote, VoteKind
from shoal.consensus.pbft.messages import sealed_bytes

PersistRow = Callable[[str, bytes | None], None]


class SafetyRules:
    """Signs for validator `me`; `prefix` is where its vote rows live."""

    def __init__(
        self, *, sign: Sign, validators: Validators, me: int, prefix: str, persist: PersistRow
    ) -> None:
        self._sign = sign
        self._validators = validators
        self._prefix = prefix
        self._persist = persist
        self._votes: dict[tuple[VoteKind, int, int], Vote] = {}
        self.me = me

    def vote(self, kind: VoteKind, *, view: int, sequence: int, digest: bytes) -> Vote:
        """Sign a vote, or return the one already made; asking for a different digest is a bug."""
        known = self._votes.get((kind, view, sequence))
        if known is not None:
            assert known.digest == digest, (
                f"conflicting {kind.name} vote in view {view} at sequence {sequence}"
            )
            return known
        unsigned = Vote(kind, self._validators.epoch, view, sequence, digest, self.me, b"")
        signature = self._sign(unsigned.signed_bytes(self._validators.mesh_id))
        vote = Vote(kind, self._validators.epoch, view, sequence, digest, self.me, signature)
        self._votes[kind, view, sequence] = vote
        self._persist(self._key(kind, view, sequence), digest + signature)
        return vote

    def recall(self, kind: VoteKind, *, view: int, sequence: int) -> Vote | None:
        """The vote that we made, or None."""
        return self._votes.get((kind, view, sequence))

    def sequences(self, kind: VoteKind, *, view: int) -> list[int]:
        """The sequences at which we made votes of this kind in this view, ascending."""
        return sorted(s for (k, v, s) in self._votes if k is kind and v == view)

    def seal(self, domain: bytes, body: bytes) -> bytes:
        """Sign a VIEW-CHANGE, NEW-VIEW or STATUS; the caller is responsible for its content."""
        return self._sign(sealed_bytes(domain, self._validators.mesh_id, body))

    def forget(self, up_to: int) -> None:
        """Drop votes at sequences that can never be voted on again (at or below the watermark)."""
        for kind, view, sequence in [key for key in self._votes if key[2] <= up_to]:
            if kind is not VoteKind.READY:
                del self._votes[kind, view, sequence]
                self._persist(self._key(kind, view, sequence), None)

    def retire(self) -> None:
        """Delete all votes of this epoch, which is over; no more can be made in it."""
        for kind, view, sequence in list(self._votes):
            self._persist(self._key(kind, view, sequence), None)
        self._votes.clear()

    def restore(self, rows: Mapping[str, bytes]) -> None:
        """Load the votes of this epoch; those of earlier ones no longer matter.

        Restoring into an earlier epoch than the last one voted in is a serious bug of the caller:
        when the replica reached the later epoch again, it could vote differently there.
        """
        epoch, start = self._validators.epoch, f"{self._prefix}vote/"
        for key, value in rows.items():
            if not key.startswith(start):
                continue
            number, kind, view, sequence = (int(part) for part in key[len(start) :].split("/"))
            assert number <= epoch, (
                f"votes of epoch {number} are stored, but the replica is restoring epoch {epoch}"
            )
            if number < epoch:
                self._persist(key, None)
                continue
            digest, signature = value[:DIGEST_BYTES], value[DIGEST_BYTES:]
            vote = Vote(VoteKind(kind), epoch, view, sequence, digest, self.me, signature)
            self._votes[vote.kind, view, sequence] = vote

    def _key(self, kind: VoteKind, view: int, sequence: int) -> str:
        return f"{self._prefix}vote/{self._validators.epoch}/{int(kind)}/{view}/{sequence}"
