"""The view change of PBFT (section 4.4).

A VIEW-CHANGE carries its sender's prepared certificates. Q of them together contain everything
that may have been committed, since any two quorums share an honest replica. The new primary's
NEW-VIEW contains those Q messages and proposes, for each slot between the highest stability point
and the highest prepared slot, the operation prepared in the highest view, or the null operation.
The proposals are a pure function of the messages, so every backup recomputes and compares them:
one invalid certificate or omitted slot could undo a decision.

Timers (see pacemaker.py): the new-view timer starts once, when Q VIEW-CHANGEs for our view are
first held. If it started earlier, replicas could race through views without ever meeting in one.
If it restarted with each VIEW-CHANGE, a repeated message could delay the change forever.
"""

from dataclasses import replace

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import Certificate, check_certificate
from shoal.consensus.ledger.records import NULL_DIGEST
from shoal.consensus.ledger.votes import Vote, VoteKind
from shoal.consensus.pbft.messages import (
    NEW_VIEW_DOMAIN,
    VIEW_CHANGE_DOMAIN,
    NewView,
    ViewChange,
    encode,
    sealed_bytes,
)
from shoal.consensus.pbft.normal_case import adopt_plan
from shoal.consensus.pbft.pacemaker import view_timeout_ms
from shoal.consensus.pbft.state import Core
from shoal.consensus.pbft.view_start import follow_to, forget_own, leave_view, persist_view


def on_view_change(core: Core, change: ViewChange) -> None:
    """Check and store a peer's VIEW-CHANGE; Replica._settle acts on it."""
    if change.view < core.view or (change.view == core.view and core.active):
        raise ConsensusError(
            "old-view",
            "the message is outdated: it is about a change of consensus leader that this node "
            "has already completed or moved past",
        )
    if core.safety is None:
        return
    require_view_change(core, change)
    known = core.view_changes.get(change.signer, {}).get(change.view)
    if known is not None:
        if known.body() != change.body():
            core.accuse("view-change-equivocation", change.signer, known, change)
            raise ConsensusError("equivocation", "the validator signed two conflicting messages")
        return
    _remember(core, change)


def require_view_change(core: Core, change: ViewChange) -> None:
    """Raise ConsensusError unless the VIEW-CHANGE and all its certificates are valid."""
    validators = core.validators
    if change.epoch != validators.epoch:
        raise ConsensusError(
            "wrong-epoch",
            "the message about a change of consensus leader was signed in a validator epoch other "
            "than the current one",
        )
    message = sealed_bytes(VIEW_CHANGE_DOMAIN, validators.mesh_id, change.body())
    if not core.verifier.check(change.signer, message, change.signature):
        raise ConsensusError(
            "bad-signature",
            "the request for a new consensus leader (VIEW-CHANGE) has an invalid signature",
        )
    proof = change.stability
    if change.low % core.interval or change.low < core.start:
        raise ConsensusError(
            "not-a-stability-point",
            "the request for a new consensus leader names a ledger snapshot with sequence "
            f"number {change.low}, but snapshots are taken only at multiples of "
            f"{core.interval}, starting at {core.start}",
        )
    if (proof is None) != (change.low == core.start):
        raise ConsensusError(
            "stability-proof-missing",
            "the request for a new consensus leader has a missing or unexpected snapshot "
            "certificate; it needs one only if it names a ledger snapshot taken after the "
            "validator epoch began",
        )
    if proof is not None:
        if proof.kind is not VoteKind.STABLE or proof.sequence != change.low:
            raise ConsensusError(
                "stability-proof-of-something-else",
                "the request for a new consensus leader names one ledger snapshot, but includes a "
                "certificate for something else",
            )
        check_certificate(proof, core.verifier)
    last = change.low
    for certificate in change.prepared:
        if certificate.kind is not VoteKind.PREPARE or certificate.view >= change.view:
            raise ConsensusError(
                "prepared-proof-of-something-else",
                "the request for a new consensus leader includes a certificate that does not "
                "consist of PREPARE votes under an earlier leader",
            )
        if not last < certificate.sequence <= change.low + core.window:
            raise ConsensusError(
                "prepared-out-of-order",
                "the certificates in the request for a new consensus leader are unsorted, or "
                "their sequence numbers are out of range",
            )
        last = certificate.sequence
        check_certificate(certificate, core.verifier)


def _remember(core: Core, change: ViewChange) -> None:
    """Keep, per signer, the VIEW-CHANGE for our own view and the one for the highest view."""
    theirs = core.view_changes.setdefault(change.signer, {})
    theirs[change.view] = change
    highest = max(theirs)
    for view in [v for v in theirs if v not in (core.view, highest)]:
        del theirs[view]


def join_others(core: Core) -> None:
    """Follow f + 1 validators in higher views, one of them honest, to the lowest of those."""
    while True:
        higher = [max(theirs) for theirs in core.view_changes.values() if max(theirs) > core.view]
        if len(higher) < core.validators.weak:
            return
        follow_to(core, min(higher))


def held_view_changes(core: Core) -> dict[int, ViewChange]:
    """The VIEW-CHANGEs for our own view, by signer in ascending order."""
    held = sorted(core.view_changes.items())
    return {signer: theirs[core.view] for signer, theirs in held if core.view in theirs}


def check_view_quorum(core: Core) -> None:
    """With Q VIEW-CHANGEs for our view: start the new-view timer, and the view if it is ours."""
    if core.active or core.safety is None:
        return
    held = held_view_changes(core)
    if len(held) < core.validators.quorum:
        return
    if core.new_view_timer_view != core.view:
        core.new_view_timer_view = core.view
        core.outbox.set_timer("new-view", core.now_ms + view_timeout_ms(core))
    if core.validators.leader(core.view) == core.safety.me:
        _start_view(core, held)


def _start_view(core: Core, held: dict[int, ViewChange]) -> None:
    """As the new primary, choose Q VIEW-CHANGEs, including our own, and send NEW-VIEW."""
    assert core.safety is not None
    me = core.safety.me
    others = [change for signer, change in held.items() if signer != me]
    chosen = sorted(
        [held[me], *others[: core.validators.quorum - 1]], key=lambda change: change.signer
    )
    start, digests = plan_of(chosen)
    proposals = []
    for sequence, digest in enumerate(digests, start + 1):
        vote = core.safety.vote(
            VoteKind.PRE_PREPARE, view=core.view, sequence=sequence, digest=digest
        )
        proposals.append((digest, vote.signature))
    unsigned = NewView(core.validators.epoch, core.view, me, tuple(chosen), tuple(proposals))
    message = replace(unsigned, signature=core.safety.seal(NEW_VIEW_DOMAIN, unsigned.body()))
    core.broadcast(message)
    enter_view(core, message)


def plan_of(changes: list[ViewChange]) -> tuple[int, list[bytes]]:
    """(min, digests of min+1, min+2, ...): O of the paper, from the VIEW-CHANGEs alone."""
    start = max(change.low for change in changes)
    best: dict[int, Certificate] = {}
    for change in changes:
        for certificate in change.prepared:
            known = best.get(certificate.sequence)
            if known is None or known.view < certificate.view:
                best[certificate.sequence] = certificate
    end = max([start, *best])
    return start, [
        best[sequence].digest if sequence in best else NULL_DIGEST
        for sequence in range(start + 1, end + 1)
    ]


def on_new_view(core: Core, message: NewView) -> None:
    """Check a NEW-VIEW's sender, proof and every slot; enter the view, or leave it if invalid."""
    if message.view < core.view or (message.view == core.view and core.active):
        raise ConsensusError(
            "old-view",
            "the message is outdated: it is about a change of consensus leader that this node "
            "has already completed or moved past",
        )
    validators = core.validators
    if message.epoch != validators.epoch:
        raise ConsensusError(
            "wrong-epoch",
            "the message about a change of consensus leader was signed in a validator epoch other "
            "than the current one",
        )
    if message.signer != validators.leader(message.view):
        raise ConsensusError(
            "not-the-primary",
            "the message must be signed by the consensus leader, but another validator signed it",
        )
    signed = sealed_bytes(NEW_VIEW_DOMAIN, validators.mesh_id, message.body())
    if not core.verifier.check(message.signer, signed, message.signature):
        raise ConsensusError(
            "bad-signature",
            "the new consensus leader's announcement (NEW-VIEW) has an invalid signature",
        )
    try:
        require_new_view(core, message)
    except ConsensusError:
        # An invalid NEW-VIEW with a valid signature proves the primary Byzantine. We change view
        # only if it is for our own, or the primary could drag us to any view that it leads.
        core.accuse("invalid-new-view", message.signer, message, None)
        if message.view == core.view and core.safety is not None:
            leave_view(core, core.view + 1)
        raise
    enter_view(core, message)


def require_new_view(core: Core, message: NewView) -> None:
    """Q distinct valid VIEW-CHANGEs, and exactly the proposals that follow from them."""
    signers = [change.signer for change in message.view_changes]
    if signers != sorted(set(signers)) or len(signers) < core.validators.quorum:
        raise ConsensusError(
            "no-quorum",
            "the new consensus leader's announcement does not show that a quorum of distinct "
            "validators requested the change of leader",
        )
    for change in message.view_changes:
        if change.view != message.view:
            raise ConsensusError(
                "view-change-of-another-view",
                f"the new consensus leader announced PBFT view {message.view}, but its proof "
                f"includes a request for view {change.view}",
            )
        require_view_change(core, change)
    start, digests = plan_of(list(message.view_changes))
    if [digest for digest, _ in message.proposals] != digests:
        raise ConsensusError(
            "new-view-differs",
            "the new consensus leader's proposals do not match the unfinished operations that "
            "the validators reported when the leader changed",
        )
    for sequence, (digest, signature) in enumerate(message.proposals, start + 1):
        vote = Vote(
            VoteKind.PRE_PREPARE,
            message.epoch,
            message.view,
            sequence,
            digest,
            message.signer,
            signature,
        )
        if not vote.verified_by(core.verifier):
            raise ConsensusError(
                "bad-signature",
                "a proposal in the new consensus leader's announcement has an invalid signature",
            )


def enter_view(core: Core, message: NewView) -> None:
    """Activate the view. Anything we lack below its first slot comes by catch-up."""
    assert message.view >= core.view, "views never go backwards"
    core.view, core.active = message.view, True
    core.guard = None
    core.outbox.cancel_timer("progress")
    core.outbox.cancel_timer("new-view")
    core.persist("new-view", encode(message))
    persist_view(core)
    load_plan(core, message)
    for view in [v for v in core.own_view_changes if v <= message.view]:
        forget_own(core, view)
    core.view_changes = {
        signer: later
        for signer, theirs in core.view_changes.items()
        if (later := {v: change for v, change in theirs.items() if v > message.view})
    }
    core.next_sequence = max(core.plan_end, core.executed, core.low) + 1
    for change in message.view_changes:
        if change.stability is not None and change.low > core.executed:
            core.target = change.stability
    adopt_plan(core)


def load_plan(core: Core, message: NewView) -> None:
    """Store the proposals of a checked NEW-VIEW by sequence."""
    start, _ = plan_of(list(message.view_changes))
    core.new_view = message
    core.plan = dict(enumerate(message.proposals, start + 1))
    core.plan_end = start + len(message.proposals)


def on_new_view_timeout(core: Core) -> None:
    """Q validators have waited in vain for the new primary's NEW-VIEW: move to the next view."""
    if not core.active and core.safety is not None:
        leave_view(core, core.view + 1)
