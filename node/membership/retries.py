"""Retries for a joining node whose contacts are busy or slow."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator

import structlog

from shoal.consensus.ledger.invitations import Invitation
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import BusyError, NotAdmittedError, UnreachableError, UserError
from shoal.node.common.progress import report_progress
from shoal.node.membership.contact_mesh import DownloadError
from shoal.node.membership.invitations import require_current

log = structlog.get_logger()

FIRST_PAUSE_S = 1.0
GROWTH, PAUSE_MAX_S = 1.5, 20.0


def pauses(first_s: float) -> Iterator[float]:
    """Yield growing pauses, with jitter so that nodes that failed together retry apart."""
    while True:
        yield first_s * random.uniform(0.5, 1.5)
        first_s = min(PAUSE_MAX_S, GROWTH * first_s)


async def from_any_contact[T](
    fetch: Callable[[str, bytes | None], Awaitable[T]],
    address: str,
    contact: bytes | None,
    invitation: Invitation,
) -> T:
    """Call `fetch` with a contact, and with the members that it names, until one call succeeds.

    If no node is at the first address, it is probably mistyped, and that error is raised at once.
    Otherwise the retries end only when the invitation expires, with NotAdmittedError.
    """
    first, others, is_retry = (address, contact), dict[str, bytes](), False
    waiting = pauses(FIRST_PAUSE_S)
    while True:
        try:
            return await fetch(address, contact)
        except UnreachableError as error:
            if not is_retry and not isinstance(error, BusyError):
                raise
            if isinstance(error, DownloadError):
                others |= {each.join_address: each.node_id for each in error.others}
            why = str(error)
        except NotAdmittedError:
            raise
        except UserError as error:
            # A mistake of this node's own will recur with the first contact.
            if (address, contact) == first:
                raise
            del others[address]
            why = str(error)
        require_current(invitation, now_ms())
        pause_s, is_retry = next(waiting), True
        log.warning("join.retrying", why=why, seconds=round(pause_s, 1))
        report_progress("waiting for a member that is not busy")
        await asyncio.sleep(pause_s)
        address, contact = random.choice([first, *others.items()])
