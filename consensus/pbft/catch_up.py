"""Retransmission and state transfer, which provide the reliable links that PBFT assumes.

Every replica reports its progress in STATUS, and peers that are further on answer with what it
lacks (Castro's thesis, 5.2): decided operations with their certificates, a snapshot with its
stability certificate, the NEW-VIEW, their own VIEW-CHANGEs (of older views too), their own votes,
operation bytes. Nothing in an answer is taken on trust: a height counts only with a certificate
(CometBFT stalled on a claimed one, CVE-2025-24371).

Answers are larger than questions, so each peer is answered at most once per T0 / 4, unless it has
executed more since the last answer.
"""

from dataclasses import replace

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import check_certificate
from shoal.consensus.ledger.records import operation_digest
from shoal.consensus.ledger.votes import VoteKind
from shoal.consensus.pbft.epoch_change import announce_ready, own_ready
from shoal.consensus.pbft.execution import (
    execute_ready,
    install_snapshot,
    on_stability_certificate,
)
from shoal.consensus.pbft.messages import (
    LINKS_MAX,
    OBSERVER,
    SLOT_COMMITTED,
    SLOT_PREPARED,
    SLOT_PROPOSED,
    STATUS_DOMAIN,
    WANTED_MAX,
    CommitProof,
    Epochs,
    PrePrepare,
    Request,
    Stability,
    Status,
    sealed_bytes,
)
from shoal.consensus.pbft.pacemaker import is_restless
from shoal.consensus.pbft.state import Core

ANSWERED_PEERS_MAX = 1024
# The limit for decided operations in one answer, in bytes; at least one is always sent.
ANSWER_BYTES = 1024 * 1024
# Pending operations resent with each STATUS while anything is open: the oldest ones, since the
# progress timer guards the oldest and so every validator must have received it.
REQUESTS_PER_STATUS = 2


def on_status_timer(core: Core) -> None:
    """Broadcast our STATUS, and resend messages that may have been lost."""
    core.broadcast(build_status(core))
    if not is_restless(core):
        return
    if core.safety is not None and not core.active:
        core.broadcast(core.own_view_changes[core.view])
    announce_ready(core)
    for _, waiting in core.pending.items()[:REQUESTS_PER_STATUS]:
        core.broadcast(Request(waiting.data))


def ask(core: Core, peer: bytes) -> None:
    """Send this peer our STATUS, as it may have what we lack; at most once per T0 / 4."""
    if core.now_ms - core.asked.get(peer, -core.config.timeout_ms) >= core.config.timeout_ms // 4:
        _note(core.asked, peer, core.now_ms)
        core.send(peer, build_status(core))


def build_status(core: Core) -> Status:
    """Our current STATUS, signed unless we are an observer."""
    slots = bytes(
        _slot_flags(core, sequence)
        for sequence in range(core.executed + 1, core.low + core.window + 1)
    )
    status = Status(
        epoch=core.validators.epoch,
        proved=core.epochs.last,
        view=core.view,
        active=core.active,
        executed=core.executed,
        low=core.low,
        view_changes=sum(
            1 << signer for signer, theirs in core.view_changes.items() if core.view in theirs
        ),
        slots=slots,
        wanted=tuple(_wanted(core)),
        signer=core.safety.me if core.safety is not None else OBSERVER,
    )
    if core.safety is None:
        return status
    return replace(status, signature=core.safety.seal(STATUS_DOMAIN, status.body()))


def _slot_flags(core: Core, sequence: int) -> int:
    proposed = core.proposal(sequence) is not None
    certificate = core.prepared.get(sequence)
    prepared = certificate is not None and certificate.view == core.view
    return (
        SLOT_PROPOSED * proposed
        | SLOT_PREPARED * prepared
        | (SLOT_COMMITTED if sequence in core.committed else 0)
    )


def _wanted(core: Core) -> list[bytes]:
    """Digests of operations that we will have to execute but whose bytes we lack."""
    digests = {certificate.digest for certificate in core.committed.values()}
    digests |= {proposal.digest for proposal in core.open_proposals().values()}
    return sorted(digest for digest in digests if core.body(digest) is None)[:WANTED_MAX]


def on_status(core: Core, link: bytes, status: Status) -> None:
    """Answer a STATUS from a validator (known by its signature) or an observer (by its link)."""
    if status.epoch > core.epoch:
        # The peer is in an epoch that we have not reached, and can send us the proofs.
        ask(core, link)
        raise ConsensusError(
            "later-epoch",
            f"the peer is in validator epoch {status.epoch}, which this node has not reached",
        )
    if status.epoch < core.epoch:
        # The old epoch's signature is not checked: we answer only with self-certifying data.
        if link != core.config.me and _may_answer(core, link, status):
            _send_epochs(core, link, status)
        return
    validators = core.validators
    peer = link
    if status.signer != OBSERVER:
        message = sealed_bytes(STATUS_DOMAIN, validators.mesh_id, status.body())
        if not core.verifier.check(status.signer, message, status.signature):
            raise ConsensusError(
                "bad-signature",
                "the peer's report of its consensus progress has an invalid signature",
            )
        peer = validators.keys[status.signer]
    if peer == core.config.me or not _may_answer(core, peer, status):
        return
    if status.executed == core.start and core.ready is not None:
        core.send(peer, Epochs((), core.ready))
    _send_decisions(core, peer, status)
    if status.signer == OBSERVER or core.safety is None:
        return
    own = own_ready(core)
    if own is not None and status.executed == core.start and core.ready is None:
        core.send(peer, own)
    _send_view_help(core, peer, status)
    _send_votes(core, peer, status)
    _send_bodies(core, peer, status)
    if status.executed > core.executed or status.low > core.low or status.view > core.view:
        core.send(peer, build_status(core))


def _may_answer(core: Core, peer: bytes, status: Status) -> bool:
    """Whether this peer may be answered now; if so, record the answer."""
    last_ms, last_executed = core.answered.get(peer, (-core.config.timeout_ms, -1))
    progressed = last_executed < status.executed <= core.executed
    if core.now_ms - last_ms < core.config.timeout_ms // 4 and not progressed:
        return False
    _note(core.answered, peer, (core.now_ms, status.executed))
    return True


def _note[T](table: dict[bytes, T], peer: bytes, value: T) -> None:
    """Store a value for this peer; only the last ANSWERED_PEERS_MAX peers are kept."""
    table.pop(peer, None)
    table[peer] = value
    if len(table) > ANSWERED_PEERS_MAX:
        del table[next(iter(table))]


def _send_epochs(core: Core, peer: bytes, status: Status) -> None:
    """Send a peer in an earlier epoch that epoch's decisions, and the links to the next ones."""
    if status.executed + 1 in core.decisions:
        link = core.epochs.link(status.epoch + 1)
        _send_proofs(core, peer, range(status.executed + 1, link.record.start + 1))
        core.send(peer, Epochs((link,)))
        return
    # One message holds at most LINKS_MAX links, so continue from the last that the peer has.
    proved = min(max(status.epoch, status.proved), core.epochs.last)
    until = min(core.epochs.last, proved + LINKS_MAX)
    if until > proved:
        core.send(peer, Epochs(tuple(map(core.epochs.link, range(proved + 1, until + 1)))))
    if status.executed < core.low and until >= core.epoch and core.stability is not None:
        core.send(peer, Stability(core.stability, core.snapshot))


def _send_decisions(core: Core, peer: bytes, status: Status) -> None:
    """Send commit proofs from the peer's position on, or a snapshot where those are gone."""
    position = status.executed
    if position < core.executed and position + 1 not in core.decisions:
        assert core.stability is not None
        core.send(peer, Stability(core.stability, core.snapshot))
        position = core.low
    elif status.low < core.low <= position and core.stability is not None:
        core.send(peer, Stability(core.stability))
    _send_proofs(core, peer, range(position + 1, position + core.window + 1))


def _send_proofs(core: Core, peer: bytes, sequences: range) -> None:
    """Send the decisions at these sequences, up to the first that is missing or ANSWER_BYTES."""
    size = 0
    for sequence in sequences:
        decision = core.decisions.get(sequence)
        if decision is None or size > ANSWER_BYTES:
            return
        size += len(decision.operation)
        core.send(peer, CommitProof(decision.operation, decision.certificate))


def _send_view_help(core: Core, peer: bytes, status: Status) -> None:
    """Send the NEW-VIEW that the peer has missed, or our VIEW-CHANGEs that it waits for."""
    behind = status.view < core.view
    # Send it even if we have left that view. A validator that died in it cannot send its
    # VIEW-CHANGE again, and we have none for a view that we took part in, so the peer could wait
    # forever.
    last = core.new_view
    if last is not None and (status.view, status.active) < (last.view, True):
        core.send(peer, last)
    if core.active:
        return
    assert core.safety is not None
    if behind:
        core.send(peer, core.own_view_changes[core.view])
    # The peer may be stuck in a view that we have left already because it lacks our VIEW-CHANGE
    # for it: at n = 4, two replicas in v and one in v + 1 would wait for each other forever.
    older = core.own_view_changes.get(status.view)
    if not status.active and older is not None and not status.view_changes >> core.safety.me & 1:
        core.send(peer, older)


def _send_votes(core: Core, peer: bytes, status: Status) -> None:
    """Send our own votes for the peer's open slots, and our STABLE votes that it may lack."""
    assert core.safety is not None
    for sequence in sorted(core.snapshots):
        stable = core.safety.recall(VoteKind.STABLE, view=0, sequence=sequence)
        if stable is not None and sequence > status.low:
            core.send(peer, stable)
    if not (core.active and status.active and status.view == core.view):
        return
    for offset, flags in enumerate(status.slots):
        sequence = status.executed + 1 + offset
        if core.proposal(sequence) is None or sequence in core.decisions:
            continue
        vote = core.safety.recall(VoteKind.PRE_PREPARE, view=core.view, sequence=sequence)
        if vote is not None and not flags & SLOT_PROPOSED and sequence not in core.plan:
            body = core.body(vote.digest)
            assert body is not None, "a primary must have the operation that it proposed"
            core.send(peer, PrePrepare(vote, body))
        prepare = core.safety.recall(VoteKind.PREPARE, view=core.view, sequence=sequence)
        if prepare is not None and not flags & SLOT_PREPARED:
            core.send(peer, prepare)
        commit = core.safety.recall(VoteKind.COMMIT, view=core.view, sequence=sequence)
        if commit is not None and not flags & SLOT_COMMITTED:
            core.send(peer, commit)


def _send_bodies(core: Core, peer: bytes, status: Status) -> None:
    for digest in status.wanted:
        body = core.body(digest)
        if body:
            core.send(peer, Request(body))


def on_commit_proof(core: Core, link: bytes, message: CommitProof) -> None:
    """A decided operation: Q COMMIT signatures are enough, no vote of ours is needed."""
    certificate = message.certificate
    sequence = certificate.sequence
    if certificate.kind is not VoteKind.COMMIT:
        raise ConsensusError(
            "not-a-commit-certificate",
            "the peer reported a consensus decision, but its certificate does not consist of "
            "COMMIT votes",
        )
    if sequence <= core.executed:
        return
    if certificate.epoch > core.epoch or sequence > core.executed + 2 * core.window:
        # The peer is ahead of us, or pretends to be: asking is cheap.
        ask(core, link)
        raise ConsensusError(
            "outside-window",
            f"consensus decision {sequence} is too far ahead for this node, which must catch up "
            "first",
        )
    if operation_digest(message.operation) != certificate.digest:
        raise ConsensusError(
            "digest-mismatch", "the signed hash does not match the proposal that it refers to"
        )
    check_certificate(certificate, core.verifier)
    core.epochs.require_within(certificate.epoch, sequence)
    known = core.committed.setdefault(sequence, certificate)
    assert known.digest == certificate.digest, "two quorums committed different operations"
    core.keep_body(sequence, certificate.digest, message.operation)
    execute_ready(core)


def on_stability(core: Core, message: Stability) -> None:
    """Handle a stability certificate, with or without the ledger that it certifies."""
    certificate = message.certificate
    on_stability_certificate(core, certificate)
    if message.ledger and core.executed < certificate.sequence:
        install_snapshot(core, certificate, message.ledger)


def on_request(core: Core, operation: bytes) -> bool:
    """Store the bytes if a slot waits for them; True if nothing else is to be done with them."""
    digest = operation_digest(operation)
    if digest not in _wanted(core):
        return False
    for sequence, certificate in sorted(core.committed.items()):
        if certificate.digest == digest:
            core.keep_body(sequence, digest, operation)
    for sequence, proposal in core.open_proposals().items():
        if proposal.digest == digest:
            core.keep_body(sequence, digest, operation)
    execute_ready(core)
    return True
