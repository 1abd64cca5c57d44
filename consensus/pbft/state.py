"""The whole state of one replica, and simple queries over it.

The protocol itself is in normal_case.py, execution.py, view_change.py and catch_up.py, as
functions over this state, one per transition of the paper. `Core` has no behaviour of its own
beyond lookups, so that a transition shows everything that it changes.
"""

from collections import Counter
from dataclasses import dataclass, field

from shoal.consensus.ledger.certificate import Certificate
from shoal.consensus.ledger.epochs import EpochChain
from shoal.consensus.ledger.evidence import Evict, ProofKind, evidence_of_votes
from shoal.consensus.ledger.ledger import Ledger, Result
from shoal.consensus.ledger.records import NULL_DIGEST
from shoal.consensus.ledger.validators import ReadStatement, Sign, Validators, Verifier
from shoal.consensus.ledger.votes import Vote
from shoal.consensus.pbft.effects import Broadcast, Evidence, Send
from shoal.consensus.pbft.messages import Message, NewView, PrePrepare, ViewChange, encode
from shoal.consensus.pbft.outbox import Outbox
from shoal.consensus.pbft.pending import Pending
from shoal.consensus.pbft.safety import SafetyRules

PREFIX = "replica/"
# L = 2 K: ordering continues while the STABLE votes for the last stability point are still
# arriving, so open slots may lie up to two intervals above the last certified one.
WINDOW_INTERVALS = 2
# Our own snapshots kept above the watermark, of at most 640 KiB each.
SNAPSHOTS_MAX = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """One replica's configuration. `me` is its own key; whether it votes depends on the log."""

    me: bytes
    # T0 of PBFT: how long a pending operation may wait in the first view. 2 s on a LAN, 4 s on a
    # WAN.
    timeout_ms: int = 2_000
    timeout_cap_ms: int = 600_000
    # How often an idle replica sends STATUS; while anything is open, it does so every T / 2.
    idle_status_ms: int = 10_000
    # Decided operations kept below the last stability point for slow peers; a peer that is further
    # behind gets a snapshot.
    retained: int = 32
    # Follow the log without a vote, until Replica.begin_voting.
    observes: bool = False
    # Reads signed statements that only other parts of the node understand (evidence.py).
    read_statement: ReadStatement | None = None

    def __post_init__(self) -> None:
        if not 4 <= self.timeout_ms <= self.timeout_cap_ms:
            raise ValueError("timeout_ms must be between 4 and timeout_cap_ms")


@dataclass(slots=True)
class Slot:
    """The votes for one sequence number.

    `proposal` is the accepted PRE-PREPARE of the current view. For each signer the PREPARE of its
    highest view is kept, as it may arrive before the NEW-VIEW of that view. COMMITs of older views
    may still complete a certificate, so the last COMMIT_VIEWS_PER_SIGNER are kept per signer.
    `deferred` is a PRE-PREPARE from beyond the horizon.
    """

    proposal: Vote | None = None
    deferred: PrePrepare | None = None
    prepares: dict[int, Vote] = field(default_factory=dict)
    commits: dict[int, dict[int, Vote]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Decision:
    """A decided operation, kept as long as peers may ask for it."""

    certificate: Certificate
    operation: bytes
    result: Result


@dataclass(slots=True, kw_only=True)
class Core:
    """The state of a replica. Views, sequences and times are plain integers."""

    config: Config
    safety: SafetyRules | None
    sign: Sign
    epochs: EpochChain
    verifier: Verifier
    ledger: Ledger
    outbox: Outbox
    pending: Pending = field(default_factory=Pending)
    now_ms: int = 0

    # `active` is false between leaving a view and accepting the next NEW-VIEW.
    view: int = 0
    active: bool = True
    backoff: int = 0
    next_sequence: int = 1

    # The log between the watermarks (low, low + window].
    low: int = 0
    stability: Certificate | None = None
    snapshot: bytes = b""
    slots: dict[int, Slot] = field(default_factory=dict)
    prepared: dict[int, Certificate] = field(default_factory=dict)

    # Operation bytes by digest, and which sequences they are kept for.
    bodies: dict[bytes, bytes] = field(default_factory=dict)
    body_sequences: dict[int, set[bytes]] = field(default_factory=dict)

    # Commit certificates of operations that wait for execution, and executed decisions.
    committed: dict[int, Certificate] = field(default_factory=dict)
    decisions: dict[int, Decision] = field(default_factory=dict)

    # Stability: our own snapshots above `low`, everybody's STABLE votes, a certificate ahead of us.
    snapshots: dict[int, bytes] = field(default_factory=dict)
    stable_votes: dict[int, dict[int, Vote]] = field(default_factory=dict)
    target: Certificate | None = None

    # READY votes: the epoch starts once Q of its validators hold the ledger that it starts from.
    ready_votes: dict[int, Vote] = field(default_factory=dict)
    ready: Certificate | None = None

    # View change: ours by view, theirs by signer and view, the NEW-VIEW of the last that started.
    own_view_changes: dict[int, ViewChange] = field(default_factory=dict)
    view_changes: dict[int, dict[int, ViewChange]] = field(default_factory=dict)
    new_view: NewView | None = None
    plan: dict[int, tuple[bytes, bytes]] = field(default_factory=dict)
    plan_end: int = 0
    new_view_timer_view: int = 0

    # What the progress timer guards, when we last answered each peer, and whom we accused of what.
    guard: bytes | int | None = None
    guarded_since_ms: int = 0
    answered: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    asked: dict[bytes, int] = field(default_factory=dict)
    accused: set[tuple[str, int]] = field(default_factory=set)
    evictions: list[Evict] = field(default_factory=list)
    refused: Counter[str] = field(default_factory=Counter)

    @property
    def validators(self) -> Validators:
        return self.verifier.validators

    @property
    def executed(self) -> int:
        """The last executed sequence, taken from the ledger so that the two cannot differ."""
        return self.ledger.sequence

    @property
    def epoch(self) -> int:
        """The epoch that we vote in, or follow."""
        return self.verifier.validators.epoch

    @property
    def start(self) -> int:
        """The last sequence of the previous epoch."""
        return self.epochs.record(self.epoch).start

    @property
    def interval(self) -> int:
        return self.ledger.interval

    @property
    def window(self) -> int:
        """L: how far above the last stability point votes count."""
        return WINDOW_INTERVALS * self.ledger.interval

    @property
    def started(self) -> bool:
        """Whether Q validators of this epoch are known to hold the ledger that it starts from."""
        return self.ready is not None or self.epoch == 0 or self.executed > self.start

    @property
    def horizon(self) -> int:
        """The last sequence that we may vote on now: the first stability point not executed yet.

        The operations up to there may end the epoch at that point. No honest replica votes beyond
        it before executing it, so no certificate of this epoch can exist for a sequence of the
        next.
        """
        if self.ledger.epoch.number != self.epoch or not self.started:
            return self.executed
        return (self.executed // self.interval + 1) * self.interval

    def proposer(self, sequence: int) -> int:
        """The validator whose PRE-PREPARE counts at this sequence of the current view."""
        if sequence <= self.plan_end:
            return self.validators.leader(self.view)
        return self.validators.primary(self.view, sequence)

    def in_window(self, sequence: int) -> bool:
        return self.low < sequence <= self.low + self.window

    def slot(self, sequence: int) -> Slot:
        return self.slots.setdefault(sequence, Slot())

    def proposal(self, sequence: int) -> Vote | None:
        """The PRE-PREPARE accepted for this sequence in the current view."""
        slot = self.slots.get(sequence)
        proposal = slot.proposal if slot is not None else None
        return proposal if proposal is not None and proposal.view == self.view else None

    def open_proposals(self) -> dict[int, Vote]:
        """The current view's proposals that are not executed yet, by sequence."""
        executed, view = self.executed, self.view
        return {
            sequence: slot.proposal
            for sequence, slot in self.slots.items()
            if sequence > executed and slot.proposal is not None and slot.proposal.view == view
        }

    def body(self, digest: bytes) -> bytes | None:
        """The operation's bytes, from wherever we hold them; None if we have to ask a peer."""
        if digest == NULL_DIGEST:
            return b""
        return self.bodies.get(digest) or self.pending.body(digest)

    def keep_body(self, sequence: int, digest: bytes, operation: bytes) -> None:
        """Make the operation's bytes durable for as long as this sequence may need them."""
        kept = self.body_sequences.setdefault(sequence, set())
        if digest not in kept and digest != NULL_DIGEST:
            kept.add(digest)
            self.bodies[digest] = operation
            self.persist(f"op/{sequence}/{digest.hex()}", operation)

    def keep_snapshot(self) -> None:
        """Keep the ledger of this stability point until the watermark has passed it.

        A replica that catches up by commit proofs can run far ahead of the last stability
        certificate it has seen. So the newest SNAPSHOTS_MAX are kept, as the next certificate will
        be for one of those; at the end of an epoch there is no newer one.
        """
        self.snapshots[self.executed] = self.ledger.snapshot()
        while len(self.snapshots) > SNAPSHOTS_MAX:
            del self.snapshots[min(self.snapshots)]

    def persist(self, key: str, value: bytes | None) -> None:
        self.outbox.persist(PREFIX + key, value)

    def broadcast(self, message: Message) -> None:
        self.outbox.add(Broadcast(encode(message)))

    def send(self, peer: bytes, message: Message) -> None:
        self.outbox.add(Send(peer, encode(message)))

    def accuse(self, kind: str, signer: int, first: Message, second: Message | None) -> None:
        """Report evidence, once per kind and validator, so that a Byzantine node cannot fill our
        disk.

        If two signed messages prove the fault, propose to evict the signer.
        """
        if (kind, signer) in self.accused:
            return
        self.accused.add((kind, signer))
        key = self.validators.keys[signer]
        other = encode(second) if second is not None else b""
        self.outbox.add(Evidence(kind, key, encode(first), other))
        match first, second:
            case Vote(), Vote():
                self.evictions.append(evidence_of_votes(first, second, key))
            case ViewChange(), ViewChange():
                one, two = sorted((first.to_bytes(), second.to_bytes()))
                self.evictions.append(Evict(key, ProofKind.VIEW_CHANGES, one, two))
