"""The transition from one epoch's voting set to the next (README.md, "Epochs in one page").

The ledger sets the stability point at which the epoch ends. A certificate by a quorum of the old
set over the ledger at that point is both the last stability point of the old epoch and the proof
of the new one. Every replica then drops the votes, views and timers of the old epoch, so that no
queued message of the old epoch can count in the new one (FISCO FIB-137).

The new epoch starts in view 0 once a quorum of the new set has signed READY for this ledger. Until
then nobody votes in it, so no timer runs against validators that are still fetching their state,
and former validators know when they are no longer needed.
"""

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.certificate import Certificate, certify, check_certificate
from shoal.consensus.ledger.epochs import EpochLink
from shoal.consensus.ledger.evidence import EVIDENCE_EPOCHS
from shoal.consensus.ledger.validators import Verifier
from shoal.consensus.ledger.votes import Vote, VoteKind, require_signature
from shoal.consensus.pbft.effects import EpochStarted
from shoal.consensus.pbft.messages import Epochs
from shoal.consensus.pbft.safety import SafetyRules
from shoal.consensus.pbft.state import PREFIX, Core
from shoal.consensus.pbft.validity import validate


def voting_in(core: Core, number: int) -> tuple[Verifier, SafetyRules | None]:
    """An epoch's Verifier, and our SafetyRules if we vote in it."""
    validators = core.epochs.validators(number)
    verifier = Verifier(
        validators,
        core.verifier.verify,
        recent=core.epochs.recent(number, EVIDENCE_EPOCHS),
        read_statement=core.config.read_statement,
    )
    index = validators.index(core.config.me)
    if index is None or core.config.observes:
        return verifier, None
    safety = SafetyRules(
        sign=core.sign,
        validators=validators,
        me=index,
        prefix=PREFIX,
        persist=core.outbox.persist,
    )
    return verifier, safety


def learn_epoch(core: Core, link: EpochLink) -> None:
    """Store a proved epoch permanently, if it is new to us."""
    number = link.record.number
    if number > core.epochs.last:
        assert link.certificate.sequence == link.record.start, (
            "an epoch must start at the sequence of its certificate"
        )
        core.epochs.append(link)
        core.persist(f"epoch/{number:08d}", link.to_bytes())
    assert core.epochs.record(number) == link.record, (
        "two different epochs with the same number were certified"
    )


def begin_epoch(core: Core, link: EpochLink) -> None:
    """Enter an epoch, once the watermark has reached its first ledger."""
    learn_epoch(core, link)
    if core.safety is not None:
        core.safety.retire()
    core.verifier, core.safety = voting_in(core, link.record.number)
    _forget_everything(core)
    core.accused.clear()
    drop_settled(core)
    # Attestations and approvals count only in the epoch that they were made in.
    for digest, waiting in core.pending.items():
        if validate(waiting.operation, core.verifier) is not None:
            core.pending.discard(digest)
    core.outbox.add(EpochStarted(core.validators, link.record.parameters))
    # The new validators may not have followed the old epoch; the link is all that they need.
    core.broadcast(Epochs((core.epochs.link(core.epoch),)))
    announce_ready(core)


def _forget_everything(core: Core) -> None:
    """Drop votes, views and timers of the old epoch; decisions stay for replicas behind us."""
    core.view, core.active, core.backoff = 0, True, 0
    core.persist("view", None)
    core.persist("new-view", None)
    core.persist("ready", None)
    for view in core.own_view_changes:
        core.persist(f"view-change/{view}", None)
    for sequence in core.slots:
        core.persist(f"accept/{sequence}", None)
    for sequence in core.prepared:
        core.persist(f"prepared/{sequence}", None)
    for sequence in [s for s in core.body_sequences if s > core.low]:
        for digest in sorted(core.body_sequences.pop(sequence)):
            core.persist(f"op/{sequence}/{digest.hex()}", None)
    core.slots, core.prepared, core.committed = {}, {}, {}
    core.snapshots, core.stable_votes = {}, {}
    core.own_view_changes, core.view_changes = {}, {}
    core.new_view, core.plan, core.plan_end, core.new_view_timer_view = None, {}, 0, 0
    core.ready_votes, core.ready = {}, None
    core.guard = None
    core.outbox.cancel_timer("progress")
    core.outbox.cancel_timer("new-view")
    core.next_sequence = core.executed + 1


def drop_settled(core: Core) -> None:
    """Drop pending operations that can no longer take effect."""
    for digest, waiting in core.pending.items():
        if core.ledger.check(waiting.operation, digest) is not None:
            core.pending.discard(digest)


def announce_ready(core: Core) -> None:
    """Send READY if we vote in this epoch and it has not started."""
    vote = own_ready(core)
    if vote is not None and not core.started:
        core.broadcast(vote)
        _count_ready(core, vote)


def own_ready(core: Core) -> Vote | None:
    """Our READY for this epoch; None if we do not vote, and in epoch 0, which needs none."""
    if core.safety is None or core.epoch == 0:
        return None
    link = core.epochs.link(core.epoch)
    return core.safety.vote(
        VoteKind.READY, view=0, sequence=core.start, digest=link.certificate.digest
    )


def on_ready(core: Core, vote: Vote) -> None:
    """Handle a READY vote from a validator of this epoch."""
    require_signature(vote, core.verifier)
    if core.epoch == 0 or vote.view != 0 or vote.sequence != core.start:
        raise ConsensusError(
            "not-the-start",
            f"the vote to start a new validator epoch names sequence number {vote.sequence}, but "
            "the epoch does not start there",
        )
    if vote.digest != core.epochs.link(core.epoch).certificate.digest:
        raise ConsensusError(
            "ready-with-another-ledger",
            "the validator voted to start the new validator epoch with a membership ledger that "
            "differs from the one that the previous validators signed",
        )
    if vote.signer in core.ready_votes:
        return
    own = own_ready(core)
    if own is not None:
        # It may not have been in this epoch yet when we sent ours.
        core.send(core.validators.keys[vote.signer], own)
    _count_ready(core, vote)


def _count_ready(core: Core, vote: Vote) -> None:
    core.ready_votes[vote.signer] = vote
    if core.ready is None and len(core.ready_votes) >= core.validators.quorum:
        _start(core, certify(VoteKind.READY, core.ready_votes.values()))


def _start(core: Core, certificate: Certificate) -> None:
    core.ready = certificate
    core.persist("ready", certificate.to_bytes())


def on_epochs(core: Core, message: Epochs) -> None:
    """Store proofs of epochs that continue our chain.

    The certificate that proves the next epoch is also the last stability point of ours;
    execution.follow_epochs adopts it after the step.
    """
    for link in message.links:
        if link.record.number <= core.epochs.last:
            continue
        core.epochs.check(link, core.verifier.verify)
        learn_epoch(core, link)
    ready = message.ready
    if ready is not None and ready.epoch == core.epoch and not core.started:
        claim = (VoteKind.READY, core.start, core.epochs.link(core.epoch).certificate.digest)
        if (ready.kind, ready.sequence, ready.digest) != claim:
            raise ConsensusError(
                "ready-of-something-else",
                "the certificate that starts this validator epoch does not match the epoch's "
                "initial membership ledger",
            )
        check_certificate(ready, core.verifier)
        _start(core, ready)
