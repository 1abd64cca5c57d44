"""Choose which member a joining node contacts first, and which ID it must present."""

from pathlib import Path
from typing import NamedTuple

from shoal.consensus.ledger.invitations import Invitation
from shoal.node.common.addresses import is_sound_address, parse_node_id, split_address
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import UserError
from shoal.node.membership.invitations import kept_invitation, parse_line, require_current
from shoal.node.settings.node_settings import CONFIG_NAME


class JoinTarget(NamedTuple):
    """An invitation, the join port to contact, and the ID required there (None for any)."""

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
    """Validate the arguments of `shoal join` without using the network.

    To resume an interrupted join, the token may be repeated or omitted, because it is stored.
    Raises UserError, also if the invitation is not for `mesh_id`, and NotAdmittedError if it has
    expired.
    """
    if token is None and (directory / CONFIG_NAME).exists():
        raise UserError(f"{directory} is already a node; start it with: shoal run {directory}")
    invitation = given_invitation(token, directory)
    address, contact = whom_to_ask(invitation, address, trust_id, first_use=first_use)
    if mesh_id is not None and mesh_id.lower() != invitation.mesh_id.hex():
        raise UserError(
            f"wrong mesh: the invitation is for {invitation.mesh_id.hex()}, not for {mesh_id}; "
            "ask for an invitation to that mesh"
        )
    require_current(invitation, now_ms())
    return JoinTarget(invitation, address, contact)


def whom_to_ask(
    invitation: Invitation, address: str | None, trust_id: str | None, *, first_use: bool
) -> tuple[str, bytes | None]:
    """Return the join port to contact and the ID required there, or None for any.

    `address` defaults to the one in the invitation, and `trust_id` to the inviter's ID. With
    `first_use`, any node at the address is trusted. Raises UserError.
    """
    contact = _required_id(invitation, address, trust_id, first_use=first_use)
    # A member that new nodes may be unable to reach refers to another one, as ID@host:port.
    other, _, hinted = invitation.hint.rpartition("@")
    if address is None and other and not first_use:
        contact = _node_id(other)
    if address is None and not is_sound_address(hinted):
        raise UserError(
            "the invitation contains no address; give a member's join address: shoal join "
            "ADDRESS --token TOKEN --dir DIR"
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
            "no invitation was given; ask a member to run `shoal invite`, then run: shoal join "
            "--token TOKEN --dir DIR"
        )
    return found


def _required_id(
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
