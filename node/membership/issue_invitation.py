"""`shoal invite`: a member signs an invitation with its own key.

The command signs with the key file and asks the running node for the ledger's state: the epoch,
whether this node is a member, and the number above which its invitations are valid. No other member
has to agree; the ledger counts uses when nodes join.
"""

import asyncio
import fcntl
import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from shoal.consensus.ledger.admission import Approval, sponsored_max
from shoal.consensus.ledger.invitations import HINT_BYTES_MAX, JOINING, Invitation, InvitedRole
from shoal.node.common.addresses import is_loopback, is_sound_address
from shoal.node.common.atomic_files import sync
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import UserError
from shoal.node.identity.identity import Identity
from shoal.node.membership.governance import own_node
from shoal.node.membership.identifier_choice import require_choice_to_invite
from shoal.node.membership.invitations import as_line, expiry_text, sign_invitation
from shoal.node.membership.readable_updates import has_own_data, require_mesh_consent
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_document
from shoal.node.telemetry.mesh_state import members_down
from shoal.node.telemetry.status_client import StatusReply

NUMBER_NAME = "invitations-issued"
TTL_DAYS_MAX = 366
TTL_MS = 86_400_000
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_TTL = re.compile(r"([0-9]{1,9})([smhd])")
_NUMBER_DIGITS = 32


def parse_ttl(text: str) -> int:
    """Parse "90s", "30m", "24h" or "7d" to milliseconds; raises UserError."""
    found = _TTL.fullmatch(text.strip())
    seconds = int(found[1]) * _UNITS_S[found[2]] if found is not None else 0
    if not 0 < seconds <= TTL_DAYS_MAX * _UNITS_S["d"]:
        raise UserError(
            f'--ttl "{text}": expected a duration such as 30m, 24h or 7d, of at most '
            f"{TTL_DAYS_MAX} days"
        )
    return 1000 * seconds


def next_number(directory: Path, floor: int, now_ms: int) -> int:
    """Return a number above the floor and all issued numbers; the current time if possible.

    Stored in a file, since the clock may have been set back. Concurrent commands wait for each
    other.
    """
    descriptor = os.open(directory / NUMBER_NAME, os.O_RDWR | os.O_CREAT, 0o600)
    with os.fdopen(descriptor, "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        text = file.read(_NUMBER_DIGITS)
        last = int(text) if text.isdigit() else 0
        number = max(now_ms, floor + 1, last + 1)
        file.seek(0)
        file.truncate()
        file.write(str(number).encode())
        file.flush()
        sync(file.fileno())
    return number


def make_invitation(
    identity: Identity,
    status: StatusReply,
    *,
    role: InvitedRole,
    uses: int,
    number: int,
    expires_ms: int,
    hint: str,
) -> Invitation:
    """Sign an invitation for the node's mesh and epoch; raises UserError if it would be invalid."""
    if status.role not in ("member", "validator"):
        raise UserError(
            "this node is not a member yet, so it cannot invite others; wait until `shoal "
            "status` shows it as a member"
        )
    if role is InvitedRole.VALIDATOR and not status.consensus.may_validate:
        raise UserError(
            "this node is not eligible to be a validator, so it cannot invite validators; ask a "
            "validator to do it, or omit --role validator"
        )
    unsigned = Invitation(
        mesh_id=bytes.fromhex(status.mesh_id),
        inviter=identity.node_id,
        number=number,
        uses=uses,
        role=role,
        epoch=status.consensus.epoch,
        epoch_digest=bytes.fromhex(status.consensus.epoch_digest),
        expires_ms=expires_ms,
        hint=hint if len(hint.encode()) <= HINT_BYTES_MAX else "",
    )
    return sign_invitation(identity, unsigned)


def first_contact(own: str, status: StatusReply) -> str:
    """Return the join port that a new node should contact.

    This is the node's own port, unless some members can reach this node only through a relay. A new
    node probably could not connect directly either, so the relay's ID@host:port is returned.
    """
    others = [
        peer
        for peer in status.peers
        if peer.node_id in status.reached_through and is_sound_address(peer.join_address)
    ]
    if not others:
        return own
    chosen = min(others, key=lambda peer: (not peer.validator, peer.node_id))
    return f"{chosen.node_id}@{chosen.join_address}"


def risk_of_forgetting(status: StatusReply, directory: Path) -> str:
    """Return a warning if a new member would resume the run without other members, or ""."""
    if status.privacy.epsilon and not status.privacy.rounds_left:
        return (
            "warning: this node has spent its privacy budget and cannot train again, so training "
            "on a new member's data may make the model forget this node's data"
        )
    if not status.run.length:
        return ""
    shrinks, left = status.mesh_parameters.stage_shrink, status.consensus.members_left
    risks = []
    if down := members_down(status, {}):
        risks.append(
            f"{down}; training on a new member's data makes the model forget the data of members "
            "that take no part, so start them before the new member joins"
        )
    if left and shrinks:
        risks.append(f"{'1 member has' if left == 1 else f'{left} members have'} left the mesh")
    if risks and shrinks:
        risks.append(
            "When a member joins, the weights shrink towards the initial ones, which can erase "
            "most of what absent members taught. To prevent that, run: "
            f"shoal parameters {directory} --set stage_shrink=0"
        )
    return f"warning: {'. '.join(risks)}" if risks else ""


def _approval_note(status: StatusReply, directory: Path) -> str:
    """Say so if an invitation may not be enough."""
    genesis, _ = load_document(directory / "genesis")
    rule, consensus = genesis.approval, status.consensus
    if rule is Approval.NEVER or (rule is Approval.LIMITED and consensus.validators == 1):
        return ""
    is_sure = rule is Approval.ALWAYS or sponsored_max(consensus.members + 1) == 1
    return (
        f"note: the new node {'will' if is_sure else 'may have to'} wait until {consensus.quorum} "
        f"of {consensus.validators} validators have approved it; `shoal admit {directory}` lists it"
    )


def invite(
    directory: Path,
    *,
    role: InvitedRole,
    ttl_ms: int,
    uses: int,
    agrees: bool = False,
    report: Callable[[str], None] = lambda warning: None,
    release: str | None = None,
) -> Invitation:
    """Create an invitation from the running node of this directory; raises UserError.

    With `release`, it lets its bearer follow that release, and nothing else.
    """

    async def work() -> Invitation:
        identity, _, _, status = await own_node(directory)
        if release is not None:
            # Its follower receives neither updates nor the mesh's model, so it needs no consent.
            made = _signed(directory, identity, status, role, ttl_ms, uses)
            return _for_release(made, identity, directory, release)
        made = invite_from(
            directory, identity, status, role=role, ttl_ms=ttl_ms, uses=uses, agrees=agrees
        )
        if role is InvitedRole.FOLLOWER and not load_document(directory / "genesis")[0].has_run:
            raise UserError(
                "this mesh has no model of its own; add --release NAME, with a name from "
                f"`shoal release list {directory}`"
            )
        if role is not InvitedRole.FOLLOWER and (warning := risk_of_forgetting(status, directory)):
            report(warning)
        if role is not InvitedRole.FOLLOWER and (note := _approval_note(status, directory)):
            report(note)
        return made

    return asyncio.run(work())


def _for_release(made: Invitation, identity: Identity, directory: Path, name: str) -> Invitation:
    """Bind an invitation to the newest step that followers get, so that none starts before it."""
    # These load NumPy, which other invitations do not need.
    from shoal.node.storage.releases import find_release
    from shoal.node.verify.release import for_followers

    found = find_release(directory, name)
    if found is None or found.version is not None:
        raise UserError("a follower gets the current version of a release, so pass only its name")
    if not (offered := for_followers(found.history())):
        raise UserError(
            f"followers get no version of {name}; propose one with --followers, and have all of "
            f"its sites accept it. See `shoal release show {directory} {name}`"
        )
    if not any(identity.node_id.hex() in each.sites for each in offered):
        raise UserError(f"only a site that trained a version of {name} can invite its followers")
    role, step = InvitedRole.RELEASE_FOLLOWER, offered[-1]
    bound = replace(made, role=role, epoch=step.number, epoch_digest=bytes.fromhex(step.id))
    return sign_invitation(identity, bound)


def invite_from(
    directory: Path,
    identity: Identity,
    status: StatusReply,
    *,
    role: InvitedRole,
    ttl_ms: int = TTL_MS,
    uses: int = 1,
    agrees: bool = False,
) -> Invitation:
    """Create an invitation with the status of the running node; raises UserError.

    `agrees` is the operator's consent to readable updates, which followers receive too.
    """
    settings, (genesis, _) = load_settings(directory), load_document(directory / "genesis")
    # A node that does not train still holds the updates of those that were created with it.
    if not agrees and (has_own_data(genesis, settings.train) or genesis.builtin_text is False):
        readers = "the invited node can read each member's updates"
        require_mesh_consent(settings.policy, genesis, readers)
    require_choice_to_invite(settings, genesis, now_ms() / 1000 - status.uptime_seconds)
    return _signed(directory, identity, status, role, ttl_ms, uses)


def _signed(
    directory: Path,
    identity: Identity,
    status: StatusReply,
    role: InvitedRole,
    ttl_ms: int,
    uses: int,
) -> Invitation:
    made_ms = now_ms()
    return make_invitation(
        identity,
        status,
        role=role,
        uses=uses,
        number=next_number(directory, status.consensus.invitation_floor, made_ms),
        expires_ms=made_ms + ttl_ms,
        hint=first_contact(load_settings(directory).node.join_advertised, status),
    )


def explanation(invitation: Invitation) -> list[str]:
    """Return lines that explain an invitation to the user who created it."""
    where = "" if invitation.hint else " ADDRESS"
    if invitation.role not in JOINING:
        return [
            f"anyone with this invitation can follow the model until {expiry_text(invitation)}",
            f"on the follower, run: shoal follow{where} --token {as_line(invitation)[:12]}... "
            "--dir DIR",
            *_warnings(*invitation.hint.rpartition("@")[::2]),
        ]
    count = "one node" if invitation.uses == 1 else f"{invitation.uses} nodes"
    promotion = " and be promoted to validator" if invitation.role is InvitedRole.VALIDATOR else ""
    return [
        f"anyone with this invitation can join as a member{promotion}; "
        f"it is valid for {count} until {expiry_text(invitation)}",
        f"on the new node, run: shoal join{where} --token {as_line(invitation)[:12]}... --dir DIR",
        *_warnings(*invitation.hint.rpartition("@")[::2]),
    ]


def _warnings(other: str, address: str) -> list[str]:
    if not address:
        return [
            "this node has no join port; replace ADDRESS with the join address of a member that "
            "has one"
        ]
    if is_loopback(address):
        return [
            f"this invitation works only on this machine, because others cannot reach {address}; "
            "set listen and advertise under [node] in node.toml, restart the node and invite "
            "again"
        ]
    if other:
        return [
            f"the new node will contact {other[:8]} at {address}, because not all members can "
            "reach this node"
        ]
    return []


def as_plain(invitation: Invitation) -> dict[str, object]:
    """The invitation as JSON."""
    return {
        "invitation": as_line(invitation),
        "mesh_id": invitation.mesh_id.hex(),
        "inviter": invitation.inviter.hex(),
        "number": invitation.number,
        "uses": invitation.uses,
        "role": invitation.role.name.lower(),
        "epoch": invitation.epoch,
        "epoch_digest": invitation.epoch_digest.hex(),
        "expires_ms": invitation.expires_ms,
        "address": invitation.hint,
    }
