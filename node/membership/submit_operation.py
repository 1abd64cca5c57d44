"""Accept operations from joining nodes and operators, and forward them to the validators.

The ledger decides; a refusal here only saves the round trip. The two exceptions are checks that the
ledger cannot make, as it has no clock and only the newest epoch: whether an invitation has expired,
and whether it names another history of the mesh (docs/design/network.md).
"""

import asyncio
from collections.abc import Callable

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.admission import NEEDS_APPROVAL
from shoal.consensus.ledger.epochs import EpochChain
from shoal.consensus.ledger.invitations import JOINING, Invitation, InvitedRole, parse_invitation
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.records import Join, parse_operation
from shoal.consensus.replica import Replica
from shoal.node.identity.identity import verify
from shoal.node.membership.ask_to_join import pass_on
from shoal.node.membership.invitations import REFUSALS, is_expired
from shoal.node.network.links import Links
from shoal.node.settings.parameters_in_force import ParametersInForce

# The newcomers that a node remembers as waiting for approval, and for how long after each request.
APPLICANTS_MAX, APPLICANT_MS = 64, 300_000


def is_of_another_history(invitation: Invitation, chain: EpochChain) -> bool:
    """Whether the chain has a different epoch under the number in the invitation."""
    if invitation.epoch > chain.last:
        return False
    return chain.record(invitation.epoch).digest != invitation.epoch_digest


def download_refusal(
    data: bytes, ledger: Ledger, chain: EpochChain, now_ms: int, *, is_closed: bool
) -> str:
    """Return why an invitation does not let its bearer download, as a key of REFUSALS, or "".

    A download is not an operation in the log, so it does not count as a use of the invitation.
    """
    try:
        invitation = parse_invitation(data)
    except ConsensusError:
        return "not-invited"
    if invitation.role is InvitedRole.RELEASE_FOLLOWER:
        return "not-invited"
    if reason := bearer_refusal(invitation, ledger, now_ms):
        return reason
    if is_of_another_history(invitation, chain):
        return "wrong-history"
    is_counted = is_closed and invitation.role in JOINING
    return (
        ledger.members[invitation.inviter].issued.refusal(invitation) if is_counted else ""
    ) or ""


def bearer_refusal(invitation: Invitation, ledger: Ledger, now_ms: int) -> str:
    """Return why an invitation is not a current one of a member, as a key of REFUSALS, or ""."""
    if invitation.mesh_id != ledger.mesh_id:
        return "wrong-mesh"
    # Checked before the ledger is, so that a stranger cannot ask who the members are.
    if not verify(invitation.inviter, invitation.signed_bytes(), invitation.signature):
        return "bad-invitation-signature"
    if invitation.inviter not in ledger.members:
        return "inviter-not-a-member"
    return "invitation-expired" if is_expired(invitation, now_ms) else ""


class Submissions:
    """Forwards operations to the validators, or returns a reason for refusal."""

    def __init__(
        self, replica: Replica, mesh: ParametersInForce, submit: Callable[[bytes], None]
    ) -> None:
        self._replica = replica
        self._mesh = mesh
        self._submit = submit
        # The latest request of each newcomer that needs approval, and when it arrived.
        self._applicants: dict[bytes, tuple[Join, int]] = {}
        # The requests that other validators should see too, and when each was last passed on.
        self._unshared = asyncio.Queue[bytes]()
        self._shared_ms: dict[bytes, int] = {}

    def applicants(self, now_ms: int) -> list[Join]:
        """Return the recent requests to this node that still need the validators' approval."""
        return [
            join
            for join, asked_ms in self._applicants.values()
            if now_ms < asked_ms + APPLICANT_MS
            and self._replica.ledger.refusal(join) == NEEDS_APPROVAL
        ]

    def submit(self, operation: bytes, now_ms: int) -> str:
        """Forward a signed operation to the validators; returns "", or the reason for refusal.

        now_ms: wall-clock time.
        """
        reason = self._replica.check(operation)
        if reason == "already-executed" and not (reason := self._outcome(operation)):
            return ""
        if reason == NEEDS_APPROVAL:
            return self._newcomers_reason(operation, now_ms) or self._apply(operation, now_ms)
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
        return reason if reason in (*REFUSALS, NEEDS_APPROVAL) else ""

    def _apply(self, operation: bytes, now_ms: int) -> str:
        join = parse_operation(operation)
        assert isinstance(join, Join), "only newcomers need approval"
        self._applicants.pop(join.member, None)
        self._applicants[join.member] = join, now_ms
        if len(self._applicants) > APPLICANTS_MAX:
            del self._applicants[next(iter(self._applicants))]
        self._shared_ms = {it: ms for it, ms in self._shared_ms.items() if it in self._applicants}
        is_due = now_ms >= self._shared_ms.get(join.member, 0) + APPLICANT_MS // 3
        if is_due and self._unshared.qsize() < APPLICANTS_MAX:
            self._shared_ms[join.member] = now_ms
            self._unshared.put_nowait(operation)
        return NEEDS_APPROVAL

    async def share_applicants(self, links: Links) -> None:
        """Pass such requests on until cancelled: a newcomer cannot reach validators behind NAT."""
        while True:
            await pass_on(await self._unshared.get(), self._replica.validators.keys, links)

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
