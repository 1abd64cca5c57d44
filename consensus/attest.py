"""Attestor: validators certify a checkpoint before PBFT orders it (docs/design/consensus.md).

Whether a checkpoint is correct is settled before PBFT sees it. A proposer, chosen by rotation,
announces a candidate record; each validator fetches what it lacks, recomputes the root and the
parameters, and signs an attestation; Q of those make the operation that is then ordered. So no
bulk transfer or computation runs under PBFT's timers, and the certificate proves that at least f +
1 honest validators computed this very root.

A dead or idle proposer only costs time. Each attempt has a local deadline, which doubles once
every validator has had a turn. Validators attest any attempt that they can check, whatever attempt
they are in themselves, so their clocks need not agree. Two attempts at one height may both gather
Q: the first that PBFT orders counts, and the other executes to `Rejected`.

There is one attestation per (height, attempt), durable before it is sent. The proposer repeats
lost messages; a validator that has attested answers a repeated candidate with the same bytes.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import certify
from shoal.consensus.ledger.evidence import evidence_of_votes
from shoal.consensus.ledger.records import (
    Checkpoint,
    CheckpointRecord,
    operation_bytes,
    parse_record,
)
from shoal.consensus.ledger.validators import Sign, Validators, Verifier, Verify
from shoal.consensus.ledger.votes import Vote, VoteKind, require_signature
from shoal.consensus.pbft.effects import (
    AttestorEvent,
    Broadcast,
    CandidateReady,
    Check,
    Checked,
    Committed,
    CutDue,
    Effect,
    EpochStarted,
    Evidence,
    Propose,
    Received,
    Send,
    Started,
    Submit,
    TimerFired,
)
from shoal.consensus.pbft.messages import Candidate, decode, encode
from shoal.consensus.pbft.outbox import Outbox
from shoal.consensus.pbft.safety import SafetyRules

PREFIX = "attestor/"
DOUBLINGS_MAX = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class AttestorConfig:
    """`validators` is the set of the epoch to start in. Times are in milliseconds."""

    validators: Validators
    me: bytes
    # How long one proposer has to build its candidate and for a quorum to fetch and check it.
    attempt_ms: int = 10_000
    # How often an unfinished candidate is announced again.
    resend_ms: int = 1_000
    # Follow without a vote, until Attestor.voting.
    observes: bool = False


class Attestor:
    """One validator's part in certifying candidates, for one height at a time."""

    # Why the event of the last step was refused; None where it was not.
    refusal: str | None = None

    def __init__(
        self,
        config: AttestorConfig,
        rows: Mapping[str, bytes],
        *,
        sign: Sign,
        verify: Verify,
    ) -> None:
        """`rows` is everything ever persisted ({} for a first start); foreign keys are ignored."""
        self.config = config
        self.refused: Counter[str] = Counter()
        self._sign = sign
        self._outbox = Outbox()
        self._vote_in(config.validators, verify)
        self._safety.restore(rows)
        self._now_ms = 0
        # The last committed checkpoint; the next height is the one being certified.
        self._height = 0
        self._parent = config.validators.mesh_id
        self._attempt: int | None = None
        # Ours, by (height, attempt): the records announced, their attestations, the certified
        # operation.
        self._own: dict[tuple[int, int], CheckpointRecord] = {}
        self._attestations: dict[int, dict[int, Vote]] = {}
        self._certified: bytes | None = None
        # Others': the first candidate of each attempt, those being checked, those found to be
        # wrong.
        self._seen: dict[int, Candidate] = {}
        self._checking: dict[bytes, CheckpointRecord] = {}
        self._wrong: set[bytes] = set()
        start = self._candidate_row("")
        for key, value in sorted(rows.items()):
            if key.startswith(start):
                record = parse_record(value)
                self._own[record.height, record.attempt] = record

    def _vote_in(self, validators: Validators, verify: Verify) -> None:
        """Join this epoch's attestors, or only observe (index -1) if we have no vote."""
        index = validators.index(self.config.me)
        self._me = -1 if index is None or self.config.observes else index
        self._validators = validators
        self._verifier = Verifier(validators, verify)
        self._safety = SafetyRules(
            sign=self._sign,
            validators=validators,
            me=self._me,
            prefix=PREFIX,
            persist=self._outbox.persist,
        )

    def voting(self, rows: Mapping[str, bytes]) -> Attestor:
        """Return a voting attestor to replace this one, which has only observed."""
        config = replace(self.config, validators=self._validators, observes=False)
        return Attestor(config, rows, sign=self._sign, verify=self._verifier.verify)

    def step(self, now_ms: int, event: AttestorEvent) -> list[Effect]:
        """Carry the effects out in order: a Persist must be durable before the next one starts."""
        self._now_ms = now_ms
        self.refusal = None
        try:
            self._dispatch(event)
        except ConsensusError as error:
            self.refused[error.reason] += 1
            self.refusal = error.reason
        return self._outbox.drain()

    def _candidate_row(self, name: object) -> str:
        return f"{PREFIX}candidate/{self._validators.epoch}/{name}"

    def _dispatch(self, event: AttestorEvent) -> None:
        match event:
            case Received(_, data):
                message = decode(data)
                if isinstance(message, Candidate):
                    self._on_candidate(message)
                elif isinstance(message, Vote) and message.kind is VoteKind.ATTEST:
                    self._on_attestation(message)
                else:
                    raise ConsensusError(
                        "not-for-attestors",
                        "the message is neither a checkpoint proposal nor an attestation",
                    )
            case TimerFired(name):
                if self._outbox.expired(name, self._now_ms):
                    self._on_timer(name)
            case CutDue(height, away):
                if self._me >= 0 and height == self._height + 1:
                    self._on_due(away - {self.config.me})
            case CandidateReady(record):
                self._on_candidate_ready(record)
            case Checked(digest, ok):
                self._on_checked(digest, ok)
            case Committed(height, digest):
                self._on_committed(height, digest)
            case EpochStarted(validators):
                self._on_epoch(validators)
            case Started():
                pass

    def _on_due(self, away: frozenset[bytes]) -> None:
        validators, attempt = self._validators, self._attempt or 0
        while validators.keys[validators.proposer(self._height + 1, attempt)] in away:
            attempt += 1
        if attempt != self._attempt:
            self._begin(attempt)

    def _begin(self, attempt: int) -> None:
        """Start this attempt's deadline, and propose if it is our turn."""
        height = self._height + 1
        self._attempt = attempt
        doublings = min(attempt // self._validators.n, DOUBLINGS_MAX)
        self._outbox.set_timer("attempt", self._now_ms + (self.config.attempt_ms << doublings))
        if self._validators.proposer(height, attempt) != self._me:
            return
        if (height, attempt) in self._own:
            self._announce(self._own[height, attempt])
        else:
            self._outbox.add(Propose(height, attempt, self._parent))

    def _on_timer(self, name: str) -> None:
        if name == "attempt" and self._attempt is not None:
            self._begin(self._attempt + 1)
        elif name == "resend":
            self._resend()

    def _resend(self) -> None:
        """Repeat candidates that lack a quorum; resubmit a certified one until it is committed."""
        if self._certified is not None:
            self._outbox.add(Submit(self._certified))
        else:
            for (height, _), record in sorted(self._own.items()):
                if height == self._height + 1:
                    self._broadcast_candidate(record)
        self._outbox.set_timer("resend", self._now_ms + self.config.resend_ms)

    def _on_candidate_ready(self, record: CheckpointRecord) -> None:
        key = (record.height, record.attempt)
        if record.height != self._height + 1 or key in self._own:
            return
        if self._validators.proposer(*key) != self._me:
            # Requested in an epoch that has ended meanwhile.
            return
        assert record.parent == self._parent, "a candidate must build on the last checkpoint"
        assert record.proposer == self.config.me, "a candidate must name this node as its proposer"
        self._own[key] = record
        self._outbox.persist(self._candidate_row(f"{key[0]}/{key[1]}"), record.to_bytes())
        self._announce(record)

    def _announce(self, record: CheckpointRecord) -> None:
        """Broadcast the candidate and attest it ourselves, as we have just computed it."""
        self._broadcast_candidate(record)
        self._outbox.set_timer("resend", self._now_ms + self.config.resend_ms)
        self._count(self._vote(VoteKind.ATTEST, record))

    def _broadcast_candidate(self, record: CheckpointRecord) -> None:
        vote = self._vote(VoteKind.CANDIDATE, record)
        self._outbox.add(Broadcast(encode(Candidate(vote, record))))

    def _vote(self, kind: VoteKind, record: CheckpointRecord) -> Vote:
        return self._safety.vote(
            kind, view=record.attempt, sequence=record.height, digest=record.digest
        )

    def _on_candidate(self, candidate: Candidate) -> None:
        vote, record = candidate.vote, candidate.record
        if self._me < 0:
            raise ConsensusError("not-a-validator", "this node is not a validator")
        self._require_candidate(candidate)
        known = self._seen.setdefault(record.attempt, candidate)
        if known.vote.digest != vote.digest:
            key = self._validators.keys[vote.signer]
            self._outbox.add(
                Evidence("candidate-equivocation", key, encode(known), encode(candidate))
            )
            eviction = evidence_of_votes(known.vote, vote, key)
            self._outbox.add(Submit(operation_bytes(eviction)))
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        if self._attempt is None:
            self._begin(record.attempt)
        attested = self._safety.recall(VoteKind.ATTEST, view=record.attempt, sequence=record.height)
        if attested is not None:
            self._outbox.add(Send(record.proposer, encode(attested)))
        elif vote.digest not in self._checking and vote.digest not in self._wrong:
            self._checking[vote.digest] = record
            self._outbox.add(Check(record))

    def _require_candidate(self, candidate: Candidate) -> None:
        """Everything about a candidate that needs no bulk data; raises ConsensusError."""
        vote, record = candidate.vote, candidate.record
        if record.mesh_id != self._validators.mesh_id:
            raise ConsensusError("wrong-mesh", "the checkpoint proposal belongs to another mesh")
        if record.height != self._height + 1 or record.parent != self._parent:
            raise ConsensusError(
                "other-height",
                f"the proposal for checkpoint {record.height} does not follow the last checkpoint",
            )
        if record.attempt > (self._attempt or 0) + 2 * self._validators.n:
            raise ConsensusError(
                "attempt-too-far",
                f"the checkpoint proposal is marked as retry {record.attempt}, which is too "
                "far ahead of the retries that this node has seen for this checkpoint",
            )
        signer = self._validators.proposer(record.height, record.attempt)
        if vote.signer != signer or record.proposer != self._validators.keys[signer]:
            raise ConsensusError("wrong-proposer", "a validator proposed a checkpoint out of turn")
        if (vote.sequence, vote.view) != (record.height, record.attempt):
            raise ConsensusError(
                "header-differs",
                f"the proposal is for checkpoint {record.height}, attempt {record.attempt}, but "
                f"the proposer signed checkpoint {vote.sequence}, attempt {vote.view}",
            )
        if vote.digest != record.digest:
            raise ConsensusError(
                "digest-mismatch", "the signed hash does not match the proposal that it refers to"
            )
        if vote.signer == self._me:
            raise ConsensusError(
                "our-own-candidate", "this node received its own checkpoint proposal"
            )
        require_signature(vote, self._verifier)

    def _on_checked(self, digest: bytes, ok: bool) -> None:
        record = self._checking.pop(digest, None)
        if record is None:
            return
        if not ok:
            self._wrong.add(digest)
            return
        self._outbox.add(Send(record.proposer, encode(self._vote(VoteKind.ATTEST, record))))

    def _on_attestation(self, vote: Vote) -> None:
        record = self._own.get((vote.sequence, vote.view))
        if record is None or record.height != self._height + 1:
            raise ConsensusError(
                "not-our-candidate",
                "the attestation does not match any pending checkpoint proposal of this node",
            )
        if vote.digest != record.digest:
            raise ConsensusError(
                "digest-mismatch", "the signed hash does not match the proposal that it refers to"
            )
        require_signature(vote, self._verifier)
        self._count(vote)

    def _count(self, vote: Vote) -> None:
        votes = self._attestations.setdefault(vote.view, {})
        votes[vote.signer] = vote
        if self._certified is not None or len(votes) < self._validators.quorum:
            return
        certificate = certify(VoteKind.ATTEST, votes.values())
        record = self._own[vote.sequence, vote.view]
        self._certified = operation_bytes(Checkpoint(record, certificate))
        self._outbox.add(Submit(self._certified))

    def _on_committed(self, height: int, digest: bytes) -> None:
        """This height is committed, whoever proposed it: forget it and wait for the next cut."""
        if height <= self._height:
            return
        self._height, self._parent = height, digest
        self._start_over(height)
        self._safety.forget(height)

    def _on_epoch(self, validators: Validators) -> None:
        """Start this height again, since the old set's attestations do not count any more."""
        if validators == self._validators:
            return
        self._start_over(2**64)
        self._safety.retire()
        self._vote_in(validators, self._verifier.verify)

    def _start_over(self, height: int) -> None:
        """Drop all state of the current height, and our own candidates up to `height`."""
        self._attempt = None
        self._attestations, self._certified = {}, None
        self._seen, self._checking, self._wrong = {}, {}, set()
        self._outbox.cancel_timer("attempt")
        self._outbox.cancel_timer("resend")
        for key in [key for key in self._own if key[0] <= height]:
            del self._own[key]
            self._outbox.persist(self._candidate_row(f"{key[0]}/{key[1]}"), None)
