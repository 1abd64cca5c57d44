"""Combines the two consensus state machines: the Attestor certifies a cut, the Replica orders it.

On members that are not validators both only follow.
"""

from collections import Counter, deque
from collections.abc import Mapping

import structlog

from shoal.consensus.attest import Attestor
from shoal.consensus.ledger.ledger import Executed
from shoal.consensus.ledger.records import Checkpoint, CheckpointRecord, parse_operation
from shoal.consensus.pbft import effects as pbft
from shoal.consensus.pbft.effects import (
    Broadcast,
    CancelTimer,
    CandidateReady,
    Check,
    Checked,
    Committed,
    CutDue,
    Decided,
    EpochStarted,
    Evidence,
    Linked,
    Persist,
    Propose,
    Received,
    Restored,
    Send,
    SetTimer,
    Started,
    Submit,
    Submitted,
    TimerFired,
)
from shoal.consensus.pbft.messages import CommitProof, encode, is_attestation
from shoal.consensus.recall import SeenVotes
from shoal.consensus.replica import Replica
from shoal.gossip.relay.relay_events import LinkDown, LinkUp
from shoal.gossip.relay.topology import is_large
from shoal.node.common.signals import scaled
from shoal.node.identity.identity import short
from shoal.node.member.events import Blame, Effect, OfConsensus, SendVote, StageEnded

log = structlog.get_logger()

EVIDENCE_MAX = 64
# The validators that send each decision to a member of a large mesh.
SENDERS = 2
# The prefix of the attestor's timer names.
ATTESTOR = "attestor/"
# A validator's work grows with the mesh. If its deadlines did not, a busy one would be replaced
# again and again, and each replacement adds work. These timers are stretched up to this factor.
STRETCHED = frozenset({"attempt", "resend", "progress", "new-view"})
STRETCH_MAX = 8
type VotingEvent = (
    Started | OfConsensus | LinkUp | LinkDown | Linked | CutDue | CandidateReady | Checked
)
type VotingEffect = Effect | Propose | Check


def checkpoint_of(decided: Decided) -> CheckpointRecord | None:
    """The checkpoint that a decision commits, if any."""
    if isinstance(decided.operation, Checkpoint) and isinstance(decided.result, Executed):
        return decided.operation.record
    return None


class Voting:
    """Runs the attestor and the replica. `seen_votes` stores the newest votes of other
    validators."""

    def __init__(self, replica: Replica, attestor: Attestor, rows: Mapping[str, bytes]) -> None:
        """rows: everything ever persisted."""
        self.replica, self._attestor = replica, attestor
        self.seen_votes = SeenVotes(rows)
        self.evidence = deque[Evidence](maxlen=EVIDENCE_MAX)
        self.linked: set[bytes] = set()
        self._me = attestor.config.me
        self._others = tuple(peer for peer in replica.validators.keys if peer != self._me)
        # Kept current for as long as both only observe.
        self._rows: dict[str, bytes | None] | None = (
            dict(rows) if attestor.config.observes else None
        )
        self._inner = deque[tuple[Replica | Attestor, pbft.Event | pbft.AttestorEvent]]()

    def begin(self) -> Started:
        """Start voting, if this node is a validator; returns the event that must be handled next.

        Both state machines restart from their rows, as after a crash.
        """
        assert self._rows is not None, "voting may begin only once"
        rows = {key: row for key, row in self._rows.items() if row is not None}
        self._rows = None
        self.replica.begin_voting(rows)
        self._attestor = self._attestor.voting(rows)
        return Started(self.replica.ledger.sequence)

    def refused(self) -> Counter[str]:
        """How many messages of peers were refused, by reason."""
        return Counter(dict(self.replica.inspect().refused)) + self._attestor.refused

    def step(self, now: float, event: VotingEvent) -> list[VotingEffect]:
        """Handle an event and all messages that it causes between the two state machines."""
        self._route(event)
        effects: list[VotingEffect] = []
        now_ms = round(now * 1000)
        while self._inner:
            machine, inner = self._inner.popleft()
            # The two types of event overlap; each machine only gets its own.
            for effect in machine.step(now_ms, inner):  # type: ignore[arg-type]
                effects += self._outward(machine, effect, now_ms)
            if machine.refusal is not None and isinstance(inner, Received):
                effects.append(Blame(inner.sender, machine.refusal))
        return effects

    def _route(self, event: VotingEvent) -> None:
        match event:
            case Received(sender, data):
                self.seen_votes.note(sender, data)
                self._inner.append(
                    (self._attestor if is_attestation(data) else self.replica, event)
                )
            case TimerFired(name):
                machine = self._attestor if name.startswith(ATTESTOR) else self.replica
                self._inner.append((machine, TimerFired(name.removeprefix(ATTESTOR))))
            case Submitted() | Linked():
                self._inner.append((self.replica, event))
            case Started():
                self._inner.append((self.replica, event))
                self._notify_attestor()
            case LinkUp(peer):
                self.linked.add(peer)
                self._inner.append((self.replica, Linked(peer)))
            case LinkDown(peer):
                self.linked.discard(peer)
            case _:
                self._inner.append((self._attestor, event))

    def _outward(
        self, machine: Replica | Attestor, effect: pbft.Effect, now_ms: int
    ) -> list[VotingEffect]:
        owner = "" if machine is self.replica else ATTESTOR
        match effect:
            case Persist(rows):
                if self._rows is not None:
                    self._rows.update(rows)
                return [Persist((*rows, *self.seen_votes.unwritten().items()))]
            case Send(to, data):
                return [SendVote((to,), data)]
            case Broadcast(data):
                return [SendVote(self._others, data, is_broadcast=True)]
            case SetTimer(name, at_ms):
                stretch = self._stretch() if name in STRETCHED else 1.0
                return [SetTimer(owner + name, now_ms + round(stretch * (at_ms - now_ms)))]
            case CancelTimer(name):
                return [CancelTimer(owner + name)]
            case Decided():
                return self._decided(effect)
            case Restored():
                self._notify_attestor()
                return [effect]
            case Propose() | Check():
                return [effect]
            case Submit(operation):
                self._inner.append((self.replica, Submitted(operation)))
                if isinstance(parsed := parse_operation(operation), Checkpoint):
                    return [StageEnded(parsed.record.height, "attest")]
            case EpochStarted(validators):
                if validators.epoch:
                    log.info("epoch.started", epoch=validators.epoch, validators=validators.n)
                self._others = tuple(peer for peer in validators.keys if peer != self._me)
                self._inner.append((self._attestor, effect))
            case Evidence(kind, signer):
                log.warning("evidence", kind=kind, signer=short(signer))
                self.evidence.append(effect)
        return []

    def _stretch(self) -> float:
        return min(scaled(1.0, len(self.replica.ledger.members)), STRETCH_MAX)

    def _decided(self, decided: Decided) -> list[VotingEffect]:
        if checkpoint_of(decided) is not None:
            self._notify_attestor()
        if not (followers := self._followers()):
            return [decided]
        # Members that do not vote follow by proofs; sending these now saves a request.
        proof = encode(CommitProof(decided.operation_bytes, decided.certificate))
        return [decided, SendVote(tuple(followers), proof)]

    def _followers(self) -> list[bytes]:
        """The linked members that get each decision from this node without asking."""
        followers = sorted(self.linked.difference(self._others))
        if not is_large(len(self.replica.ledger.members)):
            return followers
        # A member that misses a decision asks a neighbour that reports a greater height.
        validators = self.replica.validators
        if (index := validators.index(self._me)) is None:
            return []
        return [peer for peer in followers if (index - peer[0]) % validators.n < SENDERS]

    def _notify_attestor(self) -> None:
        ledger = self.replica.ledger
        self._inner.append((self._attestor, Committed(ledger.height, ledger.record_digest)))
