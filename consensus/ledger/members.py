"""A member as the ledger stores it, its encoding in a snapshot, and who may become one."""

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, replace

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.fields import ID_BYTES, Reader, u8, u16, u64
from shoal.consensus.ledger.invitations import InvitedRole, Issued, read_issued
from shoal.consensus.ledger.records import Join

NOTHING_ISSUED = Issued()


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A node that may take part. `time_ms` is the time of its last Join (0 at genesis).

    may_validate: whether its invitation allows it to vote; initial members may. issued: the
    invitations it has issued.
    """

    address: str
    shard_tokens: int
    share_permille: int
    time_ms: int = 0
    validates: bool = True
    may_validate: bool = True
    issued: Issued = NOTHING_ISSUED

    def to_bytes(self) -> bytes:
        address = self.address.encode()
        return b"".join(
            (
                u8(len(address)),
                address,
                u64(self.shard_tokens),
                u16(self.share_permille),
                u64(self.time_ms),
                u8(self.validates),
                u8(self.may_validate),
                self.issued.to_bytes(),
            )
        )


def read_member(reader: Reader) -> tuple[bytes, MemberRecord]:
    """Read an id and its member from a snapshot; raises ConsensusError."""
    identity = reader.take(ID_BYTES)
    try:
        address = reader.take(reader.u8()).decode()
    except UnicodeDecodeError as error:
        raise ConsensusError("bad-address", "the member's address is not valid UTF-8") from error
    return identity, MemberRecord(
        address,
        reader.u64(),
        reader.u16(),
        reader.u64(),
        validates=reader.flag(),
        may_validate=reader.flag(),
        issued=read_issued(reader),
    )


def invitation_refusal(members: Mapping[bytes, MemberRecord], join: Join) -> str | None:
    """Why this Join is not permitted; None for an invited newcomer or a member that moves.

    Newcomers need a member's invitation with uses left, which also limits their role.
    """
    known, invitation = members.get(join.member), join.invitation
    if known is not None:
        escalates = join.validates and not known.may_validate
        return "not-invited-to-validate" if escalates else None
    if invitation is None:
        return "not-invited"
    inviter = members.get(invitation.inviter)
    if inviter is None:
        return "inviter-not-a-member"
    if reason := inviter.issued.refusal(invitation):
        return reason
    may_validate = invitation.role is InvitedRole.VALIDATOR
    if may_validate and not inviter.may_validate:
        # Otherwise a member could grant itself a vote by inviting a second key of its own.
        return "inviter-may-not-validate"
    return "not-invited-to-validate" if join.validates and not may_validate else None


def enter(members: MutableMapping[bytes, MemberRecord], join: Join) -> None:
    """Update a member's address, or add a new member and count one use of its invitation."""
    known, invitation = members.get(join.member), join.invitation
    if known is not None:
        may_validate, issued = known.may_validate, known.issued
    else:
        assert invitation is not None, "invitation_refusal admits no newcomer without an invitation"
        inviter = members[invitation.inviter]
        members[invitation.inviter] = replace(inviter, issued=inviter.issued.counted(invitation))
        may_validate = invitation.role is InvitedRole.VALIDATOR
        # Invitations that this key signed in an earlier membership are void.
        issued = Issued(floor=join.time_ms)
    members[join.member] = MemberRecord(
        join.address,
        join.shard_tokens,
        join.share_permille,
        join.time_ms,
        validates=join.validates,
        may_validate=may_validate,
        issued=issued,
    )
