"""Invitations: a member's signed permission for its bearer to become a member.

Anyone who has the bytes of an invitation may use it, so the log counts its uses. Each inviter's
invitations have increasing numbers (the time of issue). For each inviter the ledger stores how
often each of its newest USED_NUMBERS_MAX numbers was used, and a floor at or below which no number
is valid any more. So no invitation can be used more often than it allows, however it spreads, and
memory stays bounded (docs/design/network.md).

The log has no clock, so the nodes that are asked to let somebody in check the expiry time.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import IntEnum

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import DIGEST_BYTES, ID_BYTES, SIGNATURE_BYTES, Reader, u8, u64

INVITATION_USES_MAX = 255
HINT_BYTES_MAX = 255
# The fixed fields, a hint of 255 bytes with its length, and the signature.
INVITATION_BYTES_MAX = 2 * ID_BYTES + 8 + 1 + 1 + 8 + DIGEST_BYTES + 8 + 256 + SIGNATURE_BYTES
# Used numbers stored per inviter; a further one displaces the smallest.
USED_NUMBERS_MAX = 16


class InvitedRole(IntEnum):
    """What an invitation allows: to train, also to offer to vote, or only to follow the model."""

    MEMBER = 1
    VALIDATOR = 2
    # Checked only by the members' join ports; the ledger has no such role.
    FOLLOWER = 3
    # Follows one release. `epoch` and `epoch_digest` are the number and the id of a step of it.
    RELEASE_FOLLOWER = 4


JOINING = frozenset({InvitedRole.MEMBER, InvitedRole.VALIDATOR})


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    """`inviter` admits at most `uses` newcomers.

    number: unique and increasing for each inviter, the time of issue in ms. epoch, epoch_digest:
    the inviter's epoch, by which a newcomer recognises a forged history of the mesh. hint:
    host:port of a join port to contact; may be empty.
    """

    mesh_id: bytes
    inviter: bytes
    number: int
    uses: int
    role: InvitedRole
    epoch: int
    epoch_digest: bytes
    expires_ms: int
    hint: str
    signature: bytes = bytes(SIGNATURE_BYTES)

    def fields(self) -> bytes:
        hint = self.hint.encode()
        return b"".join(
            (
                self.mesh_id,
                self.inviter,
                u64(self.number),
                u8(self.uses),
                u8(self.role),
                u64(self.epoch),
                self.epoch_digest,
                u64(self.expires_ms),
                u8(len(hint)),
                hint,
            )
        )

    def signed_bytes(self) -> bytes:
        return b"SHOAL-INVITATION\x01" + self.fields()

    def to_bytes(self) -> bytes:
        return self.fields() + self.signature


def read_invitation(reader: Reader, roles: Collection[int] = JOINING) -> Invitation:
    """Read one invitation; raises ConsensusError if it could never be used.

    roles: those allowed; by default the ones that let somebody join.
    """
    mesh_id, inviter, number = reader.take(ID_BYTES), reader.take(ID_BYTES), reader.u64()
    uses, role = reader.u8(), reader.u8()
    if uses == 0:
        raise ConsensusError("bad-invitation", "the invitation allows zero uses")
    if role not in roles:
        raise ConsensusError(
            "bad-invitation",
            f"the invitation grants role number {role}, but only the role numbers "
            f"{sorted(map(int, roles))} are accepted here",
        )
    epoch, epoch_digest = reader.u64(), reader.take(DIGEST_BYTES)
    expires_ms = reader.u64()
    try:
        hint = reader.take(reader.u8()).decode()
    except UnicodeDecodeError as error:
        raise ConsensusError(
            "bad-address", "the invitation's address is not valid UTF-8"
        ) from error
    if not hint.isprintable():
        raise ConsensusError("bad-address", "the invitation's address has unprintable characters")
    return Invitation(
        mesh_id=mesh_id,
        inviter=inviter,
        number=number,
        uses=uses,
        role=InvitedRole(role),
        epoch=epoch,
        epoch_digest=epoch_digest,
        expires_ms=expires_ms,
        hint=hint,
        signature=reader.take(SIGNATURE_BYTES),
    )


def parse_invitation(data: bytes) -> Invitation:
    """Decode an invitation, the inverse of `to_bytes`; raises ConsensusError."""
    reader = Reader(data)
    invitation = read_invitation(reader, tuple(InvitedRole))
    reader.end()
    return invitation


@dataclass(frozen=True, slots=True)
class Issued:
    """The ledger's record of one inviter's invitations.

    Numbers up to `floor` are void. It starts at the time when the inviter joined, so that after a
    member leaves and rejoins its earlier invitations stay void. used: (number, uses), ascending,
    all above the floor.
    """

    floor: int = 0
    used: tuple[tuple[int, int], ...] = ()

    def refusal(self, invitation: Invitation) -> str | None:
        """The reason why this invitation admits nobody any more; None if it is still valid."""
        if invitation.number <= self.floor:
            return "invitation-void"
        if dict(self.used).get(invitation.number, 0) >= invitation.uses:
            return "invitation-spent"
        return None

    def counted(self, invitation: Invitation) -> Issued:
        """A copy with one more use of this invitation, which `refusal` has accepted."""
        uses = dict(self.used)
        uses[invitation.number] = uses.get(invitation.number, 0) + 1
        kept = sorted(uses.items())
        if len(kept) <= USED_NUMBERS_MAX:
            return replace(self, used=tuple(kept))
        # A displaced number must not become valid again, nor may any number issued before it.
        return Issued(kept[0][0], tuple(kept[1:]))

    def to_bytes(self) -> bytes:
        used = b"".join(u64(number) + u8(times) for number, times in self.used)
        return u64(self.floor) + u8(len(self.used)) + used


def read_issued(reader: Reader) -> Issued:
    """Read one record from a snapshot; raises ConsensusError for an unreachable state."""
    floor, count = reader.u64(), reader.u8()
    if count > USED_NUMBERS_MAX:
        raise ConsensusError(
            "too-many", f"a member has {count} used invitations; the limit is {USED_NUMBERS_MAX}"
        )
    used = tuple((reader.u64(), reader.u8()) for _ in range(count))
    below = floor
    for number, times in used:
        if number <= below or times == 0:
            raise ConsensusError(
                "bad-invitations",
                "the ledger's list of a member's used invitations is unsorted, or includes an "
                "invitation that was never used",
            )
        below = number
    return Issued(floor, used)
