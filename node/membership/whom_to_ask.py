"""Which member a machine outside the mesh asks first, and who must answer there."""

from pathlib import Path
from typing import NamedTuple

from shoal.consensus.ledger.invitations import Invitation
from shoal.node.common.addresses import is_sound_address, parse_node_id, split_address
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import UserError
from shoal.node.membership.invitations import kept_invitation, parse_line, require_current
from shoal.node.settings.node_settings import CONFIG_NAME


class JoinTarget(NamedTuple):
    """An invitation, the join port to ask, and the id that must answer there; None for any."""

    invitation: Invitation
    address: str
    contact: bytes | None


def invited_to(
    address: str | None,
    directory: Path,
    *,
    token: str | None,
    trust_id: str | None,
    first_use: bool,
    mesh_id: str | None,
) -> JoinTarget:
    """Check what `shoal join` was given, without asking anybody.

    To resume an interrupted join the same token may be given, or none, since it is kept. Raises
    UserError, also for a mesh other than the named one, and NotAdmittedError for an invitation that
    has expired.
    """
    if token is None and (directory / CONFIG_NAME).exists():
        raise UserError(f"{directory} is already a node; start it with: shoal run {directory}")
    invitation = given_invitation(token, directory)
    address, contact = whom_to_ask(invitation, address, trust_id, first_use=first_use)
    if mesh_id is not None and mesh_id.lower() != invitation.mesh_id.hex():
        raise UserError(
            f"wrong mesh: the invitation is to {invitation.mesh_id.hex()}, not to {mesh_id}; ask "
            "for one to that mesh"
        )
    require_current(invitation, now_ms())
    return JoinTarget(invitation, address, contact)


def whom_to_ask(
    invitation: Invitation, address: str | None, trust_id: str | None, *, first_use: bool
) -> tuple[str, bytes | None]:
    """Return the join port to ask and the id that must answer there, None for any.

    address: the port, by default the one in the invitation; trust_id: the id there, by default the
    inviter's; first_use: trust whoever answers. Raises UserError.
    """
    contact = _who_must_answer(invitation, address, trust_id, first_use=first_use)
    # A member that newcomers may not reach names another one, as ID@host:port.
    other, _, hinted = invitation.hint.rpartition("@")
    if address is None and other and not first_use:
        contact = _node_id(other)
    if address is None and not is_sound_address(hinted):
        raise UserError(
            "the invitation contains no address; name a member's join port: shoal join "
            "ADDRESS --token LINE --dir DIR"
        )
    address = address or hinted
    try:
        split_address(address)
    except ValueError as error:
        raise UserError(str(error)) from None
    return address, contact


def given_invitation(token: str | None, directory: Path) -> Invitation:
    """The invitation in `token`, or the one kept from an earlier attempt; raises UserError."""
    found = parse_line(token) if token is not None else kept_invitation(directory)
    if found is None:
        raise UserError(
            "no invitation: ask a member's operator for the line that `shoal invite` "
            "prints there, then: shoal join --token LINE --dir DIR"
        )
    return found


def _who_must_answer(
    invitation: Invitation, address: str | None, trust_id: str | None, *, first_use: bool
) -> bytes | None:
    """The contact's required id: the inviter or --trust-id, None for any. Raises UserError."""
    if trust_id is not None and first_use:
        raise UserError("use either --trust-id or --insecure-first-use, not both")
    if trust_id is not None and address is None:
        raise UserError("--trust-id needs an address: shoal join ADDRESS --trust-id ID ...")
    trusted = _node_id(trust_id) if trust_id is not None else invitation.inviter
    return None if first_use else trusted


def _node_id(text: str) -> bytes:
    try:
        return parse_node_id(text)
    except ValueError as error:
        raise UserError(str(error)) from None
