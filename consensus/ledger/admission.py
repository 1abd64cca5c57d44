"""Which newcomers need the approval of a quorum of validators, besides an invitation.

Secure aggregation hides an update only among those of other operators. The ledger therefore counts
a newcomer that no quorum has approved as a node of its *sponsor*: the nearest member in its chain
of inviters that is an initial member or was approved (docs/design/network.md).
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import ID_BYTES, Reader, u8, u16
from shoal.consensus.quorum import faults

NEEDS_APPROVAL = "needs-approval"
# Approved newcomers that have not joined yet; a further one displaces the oldest.
APPROVED_MAX = 64
# A large mesh sums in random groups of at least eight, any of which may get all of these nodes.
SPONSORED_MAX = 4


class Approval(IntEnum):
    """Who needs approval: nobody, those beyond `sponsored_max`, or every newcomer."""

    NEVER = 0
    LIMITED = 1
    ALWAYS = 2


def sponsored_max(members: int) -> int:
    """Return how many nodes, itself included, one sponsor may have in a mesh of this size.

    A sum has at least n - f updates, of which two must then come from other operators.
    """
    return max(1, min(members - faults(members) - 2, SPONSORED_MAX))


@dataclass(slots=True)
class Admissions:
    """The ledger's record of approvals. It stays empty with `Approval.NEVER`."""

    approval: Approval = Approval.NEVER
    # The sponsor of each member that no quorum has approved. It may have left the mesh.
    sponsors: dict[bytes, bytes] = field(default_factory=dict)
    approved: dict[bytes, None] = field(default_factory=dict)

    def allows(
        self, newcomer: bytes, inviter: bytes, members: Mapping[bytes, object], *, decides: bool
    ) -> bool:
        """Whether a newcomer may join. `decides`: the inviter is the only validator."""
        if self.approval is Approval.NEVER or self._is_approved(newcomer, decides=decides):
            return True
        nodes = self._nodes(members)[self.sponsors.get(inviter, inviter)] + 1
        return self.approval is Approval.LIMITED and nodes <= sponsored_max(len(members) + 1)

    def enter(self, newcomer: bytes, inviter: bytes, *, decides: bool) -> None:
        """Record a newcomer that `allows` has accepted."""
        sponsor = self.sponsors.get(inviter, inviter)
        # A sponsor may leave, and return with the invitation of one of its own nodes.
        is_own = sponsor == newcomer or self._is_approved(newcomer, decides=decides)
        if self.approval is Approval.LIMITED and not is_own:
            self.sponsors[newcomer] = sponsor
        self.approved.pop(newcomer, None)

    def approve(self, node: bytes, *, is_member: bool) -> None:
        """Record a quorum's approval of a newcomer, or of a member that joined without one."""
        self.sponsors.pop(node, None)
        if not is_member:
            self.approved[node] = None
            if len(self.approved) > APPROVED_MAX:
                del self.approved[next(iter(self.approved))]

    def in_excess(self, members: Mapping[bytes, object]) -> list[bytes]:
        """Return the unapproved nodes of sponsors that have too many, since others have left."""
        nodes, most = self._nodes(members), sponsored_max(len(members))
        return sorted(each for each, sponsor in self.sponsors.items() if nodes[sponsor] > most)

    def _is_approved(self, newcomer: bytes, *, decides: bool) -> bool:
        return newcomer in self.approved or (decides and self.approval is Approval.LIMITED)

    def _nodes(self, members: Mapping[bytes, object]) -> Counter[bytes]:
        return Counter(self.sponsors.get(each, each) for each in members)

    def to_bytes(self, members: Mapping[bytes, object]) -> bytes:
        """Encode the record; `read_admissions` is the inverse."""
        sponsors = (self.sponsors.get(each, each) for each in sorted(members))
        return b"".join((u8(self.approval), *sponsors, u16(len(self.approved)), *self.approved))


def read_admissions(reader: Reader, members: Mapping[bytes, object]) -> Admissions:
    """Read the record from a snapshot; raises ConsensusError."""
    if (number := reader.u8()) not in (Approval.LIMITED, Approval.ALWAYS):
        raise ConsensusError("bad-admission", f"the ledger has the unknown approval rule {number}")
    sponsors = {each: reader.take(ID_BYTES) for each in sorted(members)}
    return Admissions(
        Approval(number),
        {each: sponsor for each, sponsor in sponsors.items() if sponsor != each},
        dict.fromkeys(reader.take(ID_BYTES) for _ in range(reader.count(APPROVED_MAX))),
    )
