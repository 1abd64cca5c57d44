"""Invitations as text, and as a file in the joining node's directory.

The text is `shoal1.` followed by the record (consensus/ledger/invitations.py) in URL-safe base64.
White space in it is ignored, because mail clients and terminals wrap long lines. An invitation is a
bearer token: anyone who has it can use it.
"""

import base64
import binascii
import re
import time
from dataclasses import replace
from pathlib import Path

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.invitations import (
    INVITATION_BYTES_MAX,
    Invitation,
    InvitedRole,
    parse_invitation,
)
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import NotAdmittedError, UserError
from shoal.node.identity.identity import Identity, short, verify

LINE_START = "shoal1."
# The longest invitation, plus an equal amount of white space.
LINE_BYTES_MAX = 2 * (len(LINE_START) + -(-INVITATION_BYTES_MAX * 4 // 3))
_ALPHABET = re.compile(r"[A-Za-z0-9_-]*")
INVITATION_NAME = "invitation"
ASK_AGAIN = "ask a member to create a new one with `shoal invite`"
# Refusals that are final for this invitation.
REFUSALS = {
    "invitation-spent": f"the invitation has been used up; {ASK_AGAIN}",
    "invitation-void": (
        "the invitation is no longer valid, because its signer has issued newer ones or left; "
        f"{ASK_AGAIN}"
    ),
    "invitation-expired": f"the invitation has expired; {ASK_AGAIN}",
    "inviter-not-a-member": f"the signer of the invitation is no longer a member; {ASK_AGAIN}",
    "inviter-may-not-validate": (
        "the signer of the invitation is not eligible to be a validator, so it cannot invite "
        "validators; ask a validator for an invitation"
    ),
    "not-invited-to-validate": (
        "the invitation is for a non-voting member; set consensus.willing = false, or ask for an "
        "invitation with --role validator"
    ),
    "not-for-followers": (
        "the sites of the release have not agreed that followers get its current version; see "
        "`shoal release show` at one of them"
    ),
    "not-invited": f"joining needs an invitation; {ASK_AGAIN}",
    "wrong-mesh": (
        "wrong mesh: that node belongs to another mesh than the invitation; check the address and "
        "the invitation"
    ),
    "wrong-history": (
        "the mesh's history differs from the invitation's; do not join until the inviter has "
        "confirmed which one is right"
    ),
    "bad-invitation-signature": (
        f"the invitation was not signed by the member that it names; {ASK_AGAIN}"
    ),
}


def as_line(invitation: Invitation) -> str:
    """Encode an invitation as one line; parse_line is the inverse."""
    return LINE_START + base64.urlsafe_b64encode(invitation.to_bytes()).decode().rstrip("=")


def parse_line(text: str) -> Invitation:
    """Decode a pasted invitation and check its signature; raises UserError.

    Whether it has expired, been used up or been revoked is checked later.
    """
    if len(text) > LINE_BYTES_MAX:
        raise UserError(
            "the token is too long to be an invitation; paste only the token that `shoal invite` "
            f"printed, which begins with {LINE_START}"
        )
    line = "".join(text.split())
    if not line.startswith(LINE_START):
        raise UserError(
            "the token is not an invitation; paste the whole token that `shoal invite` printed, "
            f"which begins with {LINE_START}"
        )
    encoded = line[len(LINE_START) :]
    try:
        # The library would skip or translate other characters.
        if not _ALPHABET.fullmatch(encoded):
            raise ConsensusError("not base64")
        data = base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
        invitation = parse_invitation(data)
        if as_line(invitation) != line:
            raise ConsensusError("invalid base64 padding")
    except (binascii.Error, ConsensusError) as error:
        why = error.reason if isinstance(error, ConsensusError) else "not base64"
        raise UserError(
            f"the invitation is damaged or incomplete ({why}); copy the whole token again"
        ) from None
    if not verify(invitation.inviter, invitation.signed_bytes(), invitation.signature):
        raise UserError(REFUSALS["bad-invitation-signature"])
    return invitation


def sign_invitation(identity: Identity, invitation: Invitation) -> Invitation:
    """Return the invitation with the inviter's signature."""
    assert invitation.inviter == identity.node_id, "not this node's invitation"
    return replace(invitation, signature=identity.sign(invitation.signed_bytes()))


def is_expired(invitation: Invitation, now_ms: int) -> bool:
    """Whether it has expired at this wall-clock time."""
    return now_ms > invitation.expires_ms


def require_current(invitation: Invitation, now_ms: int) -> None:
    """Raise NotAdmittedError if the invitation has expired."""
    if is_expired(invitation, now_ms):
        until = expiry_text(invitation)
        raise NotAdmittedError(f"the invitation expired at {until}; {ASK_AGAIN}")


def expiry_text(invitation: Invitation) -> str:
    """The expiry time in UTC."""
    try:
        moment = time.gmtime(invitation.expires_ms // 1000)
    except OverflowError, OSError, ValueError:
        # Beyond the range of datetime; `shoal invite` signs no such time.
        return f"{invitation.expires_ms} ms after 1970"
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", moment)


def describe(invitation: Invitation) -> str:
    """Inviter, uses and role, for a log."""
    role = "validator" if invitation.role is InvitedRole.VALIDATOR else "member"
    return f"from {short(invitation.inviter)}, role {role}, uses: {invitation.uses}"


def keep_invitation(directory: Path, invitation: Invitation) -> None:
    """Store the invitation until the node is a member, readable by its owner only."""
    write_durably(directory / INVITATION_NAME, f"{as_line(invitation)}\n".encode(), private=True)


def kept_invitation(directory: Path) -> Invitation | None:
    """Read what `keep_invitation` wrote; None if there is nothing. Raises UserError."""
    path = directory / INVITATION_NAME
    try:
        with path.open("rb") as file:
            text = file.read(LINE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    try:
        return parse_line(text.decode("ascii", "replace"))
    except UserError as error:
        raise UserError(f"{path}: {error}") from None


def forget_invitation(directory: Path) -> None:
    """Delete the stored invitation, if any."""
    (directory / INVITATION_NAME).unlink(missing_ok=True)


def refusal_error(reason: str) -> UserError:
    """Return the error for a download that was refused for one of the REFUSALS."""
    # The wrong mesh is a mistake in the arguments, which has its own exit code.
    return (UserError if reason == "wrong-mesh" else NotAdmittedError)(REFUSALS[reason])
