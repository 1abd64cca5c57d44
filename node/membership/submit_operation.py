"""Accept operations from joining nodes and operators, and forward them to the validators.

The ledger decides; a refusal here only saves the round trip. The two exceptions are checks that the
ledger cannot make, as it has no clock and only the newest epoch: whether an invitation has expired,
and whether it names another history of the mesh (docs/adr/0016).
"""

from collections.abc import Callable

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import EpochChain
from shoal.consensus.ledger.invitations import Invitation, parse_invitation
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.records import Join, parse_operation
from shoal.consensus.replica import Replica
from shoal.node.identity.identity import verify
from shoal.node.membership.invitations import REFUSALS, is_expired
from shoal.node.settings.parameters_in_force import ParametersInForce


def is_of_another_history(invitation: Invitation, chain: EpochChain) -> bool:
    """Whether the chain has a different epoch under the number in the invitation."""
    if invitation.epoch > chain.last:
        return False
    return chain.record(invitation.epoch).digest != invitation.epoch_digest


def may_follow(data: bytes, ledger: Ledger, chain: EpochChain, now_ms: int) -> bool:
    """Return whether a member of this mesh has invited the bearer, to join or to follow.

    Following is not an operation in the log, so it does not count as a use of the invitation.
    """
    try:
        invitation = parse_invitation(data)
    except ConsensusError:
        return False
    return (
        invitation.mesh_id == ledger.mesh_id
        and invitation.inviter in ledger.members
        and not is_expired(invitation, now_ms)
        and not is_of_another_history(invitation, chain)
        and verify(invitation.inviter, invitation.signed_bytes(), invitation.signature)
    )


class Submissions:
    """Forwards operations to the validators, or returns a reason for refusal."""

    def __init__(
        self, replica: Replica, mesh: ParametersInForce, submit: Callable[[bytes], None]
    ) -> None:
        self._replica = replica
        self._mesh = mesh
        self._submit = submit

    def submit(self, operation: bytes, now_ms: int) -> str:
        """Forward a signed operation to the validators; returns "", or the reason for refusal.

        now_ms: wall-clock time.
        """
        reason = self._replica.check(operation)
        if reason == "already-executed":
            return self._outcome(operation)
        if reason == "already-approved":
            # A repetition, probably because the first reply was lost.
            return ""
        reason = reason or self._newcomers_reason(operation, now_ms)
        reason = reason or self._mesh.refusal(operation, self._replica.ledger)
        if reason:
            return reason
        self._submit(operation)
        return ""

    def _outcome(self, operation: bytes) -> str:
        """The result of an operation that was ordered before; a Join may have failed."""
        parsed = parse_operation(operation)
        reason = self._replica.ledger.refusal(parsed) if isinstance(parsed, Join) else None
        return reason if reason in REFUSALS else ""

    def _newcomers_reason(self, operation: bytes, now_ms: int) -> str | None:
        parsed = parse_operation(operation)
        if not isinstance(parsed, Join) or parsed.invitation is None:
            return None
        if parsed.member in self._replica.ledger.members:
            # Already a member: it has moved, or repeats its request.
            return None
        if is_expired(parsed.invitation, now_ms):
            return "invitation-expired"
        other = is_of_another_history(parsed.invitation, self._replica.epochs)
        return "wrong-epoch" if other else None
