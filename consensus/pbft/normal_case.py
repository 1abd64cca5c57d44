"""The normal case of PBFT (section 4.2): pre-prepare, prepare, commit.

One function per transition. Each one checks everything before it changes anything, so refusing has
no side effects, and ends by checking whether the next transition is now possible.

A PREPARE means "I hold this operation and have reserved this slot for it". It is not a judgement of
the operation: only the deterministic, stateless part of validity is checked.
"""

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import certify
from shoal.consensus.ledger.records import NULL_DIGEST, operation_digest, parse_operation
from shoal.consensus.ledger.votes import Vote, VoteKind, require_signature
from shoal.consensus.pbft.execution import execute_ready
from shoal.consensus.pbft.messages import PrePrepare
from shoal.consensus.pbft.state import Core
from shoal.consensus.pbft.validity import validate
from shoal.consensus.pbft.view_start import give_up_on

# COMMITs are kept per signer and slot for its highest views, this many.
COMMIT_VIEWS_PER_SIGNER = 4


def propose(core: Core) -> None:
    """As primary, give pending operations the next free sequences up to the horizon.

    If the ledger has set the end of the epoch, fill the log up to there with null operations.
    """
    if core.safety is None or not core.active or not _is_our_turn(core):
        return
    in_flight = {proposal.digest for proposal in core.open_proposals().values()}
    for digest, waiting in core.pending.items():
        if not _is_our_turn(core):
            return
        if digest not in in_flight and digest in core.pending:
            _propose_one(core, digest, waiting.data)
    while core.ledger.boundary >= core.next_sequence and _is_our_turn(core):
        _propose_one(core, NULL_DIGEST, b"")


def _is_our_turn(core: Core) -> bool:
    """Whether the next free sequence may be proposed now, and by us."""
    assert core.safety is not None
    sequence = core.next_sequence
    return (
        core.in_window(sequence)
        and sequence <= core.horizon
        and core.proposer(sequence) == core.safety.me
    )


def _propose_one(core: Core, digest: bytes, operation: bytes) -> None:
    assert core.safety is not None
    sequence = core.next_sequence
    core.next_sequence += 1
    vote = core.safety.vote(VoteKind.PRE_PREPARE, view=core.view, sequence=sequence, digest=digest)
    core.keep_body(sequence, digest, operation)
    core.persist(f"accept/{sequence}", vote.to_bytes())
    core.slot(sequence).proposal = vote
    core.broadcast(PrePrepare(vote, operation))
    check_prepared(core, sequence)


def on_pre_prepare(core: Core, message: PrePrepare) -> None:
    """Handle the primary's PRE-PREPARE: reserve the slot for it and send PREPARE."""
    vote = message.vote
    _require_current(core, vote)
    if vote.signer != core.proposer(vote.sequence):
        raise ConsensusError(
            "not-the-primary",
            "the message must be signed by the consensus leader, but another validator signed it",
        )
    if operation_digest(message.operation) != vote.digest:
        raise ConsensusError(
            "digest-mismatch", "the signed hash does not match the proposal that it refers to"
        )
    require_signature(vote, core.verifier)
    known = core.proposal(vote.sequence)
    if known is not None:
        if known.digest != vote.digest:
            _depose(core, known, vote)
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        core.keep_body(vote.sequence, vote.digest, message.operation)
        execute_ready(core)
        return
    if vote.sequence <= core.plan_end:
        raise ConsensusError(
            "not-in-the-new-view",
            f"the new consensus leader made a proposal for sequence number {vote.sequence}, "
            "but the change of leader had already determined the operation for that number",
        )
    if vote.sequence > core.horizon:
        _defer(core, message)
        return
    decision = core.decisions.get(vote.sequence)
    if decision is not None and decision.certificate.digest != vote.digest:
        raise ConsensusError(
            "decided-otherwise",
            "the proposal is rejected because the validators have already committed a different "
            f"operation at sequence number {vote.sequence}",
        )
    # A pending operation has been validated in this epoch already.
    reason = None
    if vote.digest not in core.pending:
        reason = validate(parse_operation(message.operation), core.verifier)
    if reason is not None:
        raise ConsensusError("invalid-proposal", f"the proposed operation is invalid ({reason})")
    core.keep_body(vote.sequence, vote.digest, message.operation)
    core.persist(f"accept/{vote.sequence}", vote.to_bytes())
    accept(core, vote)


def _defer(core: Core, message: PrePrepare) -> None:
    """Keep a checked proposal until it is due; a different one for the same slot is evidence."""
    vote, slot = message.vote, core.slot(message.vote.sequence)
    if slot.deferred is not None and slot.deferred.vote.view == vote.view:
        if slot.deferred.vote.digest != vote.digest:
            _depose(core, slot.deferred.vote, vote)
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        return
    slot.deferred = message


def take_deferred(core: Core) -> None:
    """Handle PRE-PREPAREs that arrived before we had executed the stability point below them."""
    for sequence, slot in sorted(core.slots.items()):
        message = slot.deferred
        if message is not None and sequence <= core.horizon:
            slot.deferred = None
            try:
                on_pre_prepare(core, message)
            except ConsensusError as error:
                core.refused[error.reason] += 1


def _depose(core: Core, known: Vote, other: Vote) -> None:
    core.accuse("equivocating-primary", other.signer, known, other)
    give_up_on(core, other.signer)


def _require_current(core: Core, vote: Vote) -> None:
    """Raise ConsensusError unless the proposal is of the current view and inside the window."""
    if vote.view != core.view or not core.active:
        raise ConsensusError(
            "other-view",
            f"the proposal is for PBFT view {vote.view}, but this node is in view {core.view} or "
            "is still waiting for that view's leader",
        )
    if not core.in_window(vote.sequence):
        raise ConsensusError(
            "outside-window",
            f"the vote is for consensus decision {vote.sequence}, which is too old or too far "
            "ahead for this node",
        )


def accept(core: Core, proposal: Vote) -> None:
    """Take a checked proposal into its slot and send PREPARE, unless we are the primary."""
    sequence = proposal.sequence
    slot = core.slot(sequence)
    slot.proposal = proposal
    if core.safety is not None and proposal.signer != core.safety.me:
        vote = core.safety.vote(
            VoteKind.PREPARE, view=proposal.view, sequence=sequence, digest=proposal.digest
        )
        slot.prepares[core.safety.me] = vote
        core.broadcast(vote)
    check_prepared(core, sequence)


def adopt_plan(core: Core) -> None:
    """Treat the NEW-VIEW's proposals as PRE-PREPAREs (PBFT 4.4), as far as the window reaches.

    They are not validated again, because a quorum may have committed them already. Slots that we
    have executed are voted on again for replicas that have not, but not executed again.
    """
    for sequence, (digest, signature) in sorted(core.plan.items()):
        if core.proposal(sequence) is not None or not core.in_window(sequence):
            continue
        if sequence > core.horizon:
            break
        decision = core.decisions.get(sequence)
        if decision is not None and decision.certificate.digest != digest:
            # A late NEW-VIEW, or a Byzantine primary's second one, may differ from what was decided
            # in this view or a later one, but never from a decision of an earlier view.
            assert decision.certificate.view >= core.view, (
                "a NEW-VIEW contradicts a decision of an earlier view"
            )
            continue
        primary = core.validators.leader(core.view)
        epoch = core.validators.epoch
        accept(
            core,
            Vote(VoteKind.PRE_PREPARE, epoch, core.view, sequence, digest, primary, signature),
        )


def on_prepare(core: Core, vote: Vote) -> None:
    """Handle a backup's PREPARE, of our view or of one that we have not entered yet."""
    if vote.view < core.view:
        raise ConsensusError(
            "old-view",
            "the vote is outdated: it was cast under an earlier consensus leader",
        )
    if not core.in_window(vote.sequence):
        raise ConsensusError(
            "outside-window",
            f"the vote is for consensus decision {vote.sequence}, which is too old or too far "
            "ahead for this node",
        )
    if vote.view == core.view and core.active and vote.signer == core.proposer(vote.sequence):
        raise ConsensusError(
            "primary-does-not-prepare",
            "the consensus leader sent a PREPARE vote for its own proposal; only the other "
            "validators may do that",
        )
    certified = core.prepared.get(vote.sequence)
    if certified is not None and (certified.view, certified.digest) == (vote.view, vote.digest):
        # The certificate is complete without it.
        return
    require_signature(vote, core.verifier)
    slot = core.slot(vote.sequence)
    known = slot.prepares.get(vote.signer)
    if known is not None and known.view >= vote.view:
        if known.view == vote.view and known.digest != vote.digest:
            core.accuse("prepare-equivocation", vote.signer, known, vote)
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        return
    slot.prepares[vote.signer] = vote
    check_prepared(core, vote.sequence)


def check_prepared(core: Core, sequence: int) -> None:
    """prepared(v, s, d): the PRE-PREPARE and Q - 1 PREPAREs that agree; then send COMMIT."""
    slot = core.slot(sequence)
    proposal = core.proposal(sequence)
    if core.safety is None or not core.active or proposal is None:
        return
    known = core.prepared.get(sequence)
    if known is not None and known.view == core.view:
        return
    equal = [
        vote
        for signer, vote in sorted(slot.prepares.items())
        if (vote.view, vote.digest) == (proposal.view, proposal.digest)
        and signer != proposal.signer
    ]
    needed = core.validators.quorum - 1
    if len(equal) < needed:
        return
    certificate = certify(VoteKind.PREPARE, [proposal, *equal[:needed]])
    core.prepared[sequence] = certificate
    core.persist(f"prepared/{sequence}", certificate.to_bytes())
    commit = core.safety.vote(
        VoteKind.COMMIT, view=core.view, sequence=sequence, digest=proposal.digest
    )
    core.broadcast(commit)
    _count_commit(core, commit)


def on_commit(core: Core, vote: Vote) -> None:
    """Handle a COMMIT of any view: Q of them prove the decision, whatever our current view."""
    if not core.in_window(vote.sequence):
        raise ConsensusError(
            "outside-window",
            f"the vote is for consensus decision {vote.sequence}, which is too old or too far "
            "ahead for this node",
        )
    if _decided_digest(core, vote.sequence) == vote.digest:
        return
    require_signature(vote, core.verifier)
    known = core.slot(vote.sequence).commits.get(vote.signer, {}).get(vote.view)
    if known is not None:
        if known.digest != vote.digest:
            core.accuse("commit-equivocation", vote.signer, known, vote)
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        return
    _count_commit(core, vote)


def _decided_digest(core: Core, sequence: int) -> bytes | None:
    """The digest known to be decided at this sequence, executed or not."""
    decision = core.decisions.get(sequence)
    certificate = decision.certificate if decision else core.committed.get(sequence)
    return certificate.digest if certificate else None


def _count_commit(core: Core, vote: Vote) -> None:
    commits = core.slot(vote.sequence).commits
    theirs = commits.setdefault(vote.signer, {})
    theirs[vote.view] = vote
    if len(theirs) > COMMIT_VIEWS_PER_SIGNER:
        del theirs[min(theirs)]
    if vote.sequence <= core.executed or vote.sequence in core.committed:
        return
    equal = [
        votes[vote.view]
        for _, votes in sorted(commits.items())
        if vote.view in votes and votes[vote.view].digest == vote.digest
    ]
    if len(equal) >= core.validators.quorum:
        core.committed[vote.sequence] = certify(VoteKind.COMMIT, equal)
        execute_ready(core)
