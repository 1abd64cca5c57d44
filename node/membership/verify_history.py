"""Check that a mesh has the history that an invitation comes from.

The genesis does not guarantee that: stolen keys of former validators could sign another history
that starts from the same genesis. So the invitation contains the number and digest of its inviter's
epoch, which gives a joining node a trusted point in the chain that is as recent as the invitation
(weak subjectivity; docs/design/network.md).
"""

import asyncio
from collections.abc import Sequence

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.epochs import EpochChain, build_chain, split_links
from shoal.consensus.ledger.invitations import Invitation
from shoal.consensus.ledger.validators import STABILITY_INTERVAL
from shoal.node.common.errors import NotAdmittedError, PeerError
from shoal.node.common.proxy import Proxy
from shoal.node.identity.identity import verify
from shoal.node.membership.invitations import REFUSALS, refusal_error
from shoal.node.membership.submit_operation import is_of_another_history
from shoal.node.network import transfers
from shoal.node.network.channels import open_channel
from shoal.node.storage.genesis import Genesis

log = structlog.get_logger()


def require_same_history(chain: EpochChain, invitation: Invitation) -> None:
    """Raise NotAdmittedError if the chain has a different epoch under the invitation's number."""
    if is_of_another_history(invitation, chain):
        raise NotAdmittedError(
            "the mesh's history differs from the invitation's: validator epoch "
            f"{invitation.epoch} has the digest "
            f"{chain.record(invitation.epoch).digest.hex()[:16]} in the mesh but "
            f"{invitation.epoch_digest.hex()[:16]} in the invitation; do not join until the "
            "inviter has confirmed which one is right"
        )


def require_accepted(error: Exception) -> None:
    """Raise UserError if a download failed because the invitation will never be accepted."""
    reason = error.reason if isinstance(error, transfers.NotInvited) else ""
    # A member that is behind may not know the inviter yet.
    if reason in REFUSALS and reason != "inviter-not-a-member":
        raise refusal_error(reason) from None


async def is_history_known(
    contacts: Sequence[tuple[bytes, str]],
    genesis: Genesis,
    invitation: Invitation,
    proxy: Proxy | None = None,
) -> bool:
    """Query these join ports until one has a chain that includes the invitation's epoch.

    Returns False if none has yet. Raises NotAdmittedError for a different history, or for an
    invitation that is no longer valid.
    """
    for peer, address in contacts:
        try:
            async with open_channel(address, peer, None, proxy=proxy) as channel:
                stub = transfers.invited_stub(channel, invitation.to_bytes())
                data = await transfers.fetch_epochs(stub, genesis.mesh_id)
            # Checking the signatures of thousands of epochs takes seconds.
            chain = await asyncio.to_thread(_checked, data, genesis)
        except (transfers.FetchFailed, PeerError, ConsensusError) as error:
            require_accepted(error)
            log.info("join.epochs-unknown", address=address, why=str(error))
            continue
        require_same_history(chain, invitation)
        if chain.last >= invitation.epoch:
            return True
    return False


def _checked(data: bytes, genesis: Genesis) -> EpochChain:
    return build_chain(split_links(data), genesis.first_epoch(), STABILITY_INTERVAL, verify)
