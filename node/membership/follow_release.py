"""Keep a local copy of the current version of a release, without being a member.

DIR is the release's directory (storage/releases.py), with the invitation and the contacts of
follow.py. A version is downloaded and verified before release.json names it, so DIR has a working
model whenever the process ends. Only a withdrawal deletes the current version.
"""

import asyncio
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from shoal.consensus.ledger.invitations import Invitation
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.proxy import Proxy
from shoal.node.membership.contact_mesh import acquaintances, connected
from shoal.node.membership.follow import Polling, until_reachable, write_contacts
from shoal.node.membership.invitations import (
    REFUSALS,
    keep_invitation,
    kept_invitation,
    refusal_error,
)
from shoal.node.network import transfers
from shoal.node.network.transfer_messages import WantFile
from shoal.node.replication.release_download import download_version, fetch_bytes
from shoal.node.storage.own_versions import delete_withdrawn
from shoal.node.storage.releases import discard, is_release
from shoal.node.verify.formats import Refused
from shoal.node.verify.release import (
    HISTORY,
    HISTORY_BYTES_MAX,
    History,
    Step,
    count_withdrawn,
    history_bytes,
    is_later,
    parse_history,
    read_history,
    verify_version,
    with_withdrawals,
)

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub
    from shoal.node.replication.fetch import Holders

log = structlog.get_logger()

ASK_S = 2.0
# The versions to keep, so that one rollback needs no download.
KEPT = 2
# How long a member that sent a wrong file is not asked for that version again.
REFUSED_S = 60.0


async def _fetch(
    stub: Stub, mesh: bytes, release: str, name: str, take: Callable[[bytes], object], limit: int
) -> None:
    await transfers.download_file(stub, mesh, WantFile(release, name), take, limit_bytes=limit)


async def begin_following_release(
    address: str,
    directory: Path,
    *,
    invitation: Invitation,
    contact: bytes | None,
    proxy: Proxy | None = None,
) -> None:
    """Learn the members' addresses from the one at `address`; raises UserError."""

    async def ask() -> dict[bytes, str]:
        async with connected(address, contact, proxy, invitation.to_bytes()) as (found, stub):
            others = await acquaintances(stub, invitation.mesh_id)
            try:
                fetch = partial(_fetch, stub, invitation.mesh_id, "")
                await fetch_bytes(fetch, "after/0", HISTORY_BYTES_MAX)
            except (transfers.FetchFailed, PeerError) as error:
                if isinstance(error, transfers.NotInvited) and error.reason in REFUSALS:
                    raise refusal_error(error.reason) from None
                raise UserError(f"{address} does not offer the release: {error}") from None
        return {each.node_id: each.join_address for each in others} | {found: address}

    contacts = await until_reachable(ask)
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    keep_invitation(directory, invitation)
    write_contacts(directory, contacts)


class ReleaseFollower(Polling):
    """Keeps a directory that `begin_following_release` created up to date."""

    ask_s = (ASK_S, ASK_S)

    def __init__(
        self, directory: Path, clock: Callable[[], float] = time.time, proxy: Proxy | None = None
    ) -> None:
        """`clock` returns Unix time. Raises UserError if the invitation or history is damaged."""
        if (invitation := kept_invitation(directory)) is None:
            raise UserError(f"{directory} has no invitation; pass one with --token")
        super().__init__(directory, invitation.mesh_id, clock, proxy)
        self._first_step = invitation.epoch_digest.hex()
        self.history: History = ()
        # Returns the step that a server of this directory answers with.
        self.in_use: Callable[[], Step | None] = lambda: None
        self._refused_s: dict[tuple[str, str], float] = {}
        if is_release(directory):
            self.history = read_history(directory, self._mesh_id)
            self.checked_s = (directory / HISTORY).stat().st_mtime
            delete_withdrawn(directory, directory, self.history)
            if self._has(self.history[-1]):
                self.begun.set()

    @property
    def position(self) -> dict[str, int]:
        """The local version, or 0 if there is none."""
        return {"version": self.history[-1].version if self.history else 0}

    def _has(self, step: Step) -> bool:
        """Whether a version is here. A damaged copy is deleted, so that it is fetched again."""
        folder = self._directory / step.folder
        try:
            verify_version(folder, step)
        except Refused:
            discard([folder])
        return folder.is_dir()

    async def advance(self, holders: Holders) -> bool:
        """Switch to a later step if a member has one, and return whether one had.

        Raises FetchFailed if no member gives a valid answer.
        """
        # Rotate through the members, because one of them may lag behind.
        self._turn += 1
        members, why = [*holders.items()], ""
        for offset in range(len(members)):
            member, stub = members[(self._turn + offset) % len(members)]
            try:
                is_new = await self._advance_with(member, stub)
            except transfers.FetchFailed as error:
                why += f"{member}: {error}; "
            except (PeerError, Refused) as error:
                log.warning("follow.refused", member=member, reason=error.reason, why=str(error))
            except OSError as error:
                log.error("follow.not-stored", why=str(error))
                raise transfers.FetchFailed(str(error)) from None
            else:
                self.checked_s = self._clock()
                return is_new
        raise transfers.FetchFailed(why)

    async def _advance_with(self, member: str, stub: Stub) -> bool:
        held = self.history[-1] if self.history else None
        fetch = partial(_fetch, stub, self._mesh_id, held.content["name"] if held else "")
        after = held.number if held and (self.begun.is_set() or held.withdrawals) else 0
        known = count_withdrawn(self.history)
        question = f"after/{after}/{known}" if known else f"after/{after}"
        if not (data := await fetch_bytes(fetch, question, HISTORY_BYTES_MAX)):
            return False
        history: History = await asyncio.to_thread(parse_history, data, self._mesh_id)
        # A withdrawal must not wait for a download, or depend on the member having later steps.
        if await asyncio.to_thread(self._withdraw, history):
            return True
        history = with_withdrawals(history, self.history)
        step, size = history[-1], 0
        if held is None and self._first_step not in {each.id for each in history}:
            raise Refused("release-order", "the history lacks the step that the invitation names")
        if held and not is_later(history, held) and (after or step.id != held.id):
            raise Refused("release-order", f"the history ends before step {held.number + 1}")
        if not step.withdrawals and not await asyncio.to_thread(self._has, step):
            if self._clock() < self._refused_s.get((member, step.id), 0):
                raise transfers.FetchFailed(f"its copy of version {step.version} was refused")
            try:
                size = await download_version(fetch, self._directory, step)
            except PeerError, Refused:
                self._refused_s[member, step.id] = self._clock() + REFUSED_S
                raise
        await asyncio.to_thread(self._switch, history)
        self.history = history
        if step.withdrawals:
            log.warning("follow.withdrawn", why=step.withdrawal)
            return True
        self.begun.set()
        log.info("follow.version", release=step.content["name"], version=step.version, bytes=size)
        return True

    def _withdraw(self, offered: History) -> bool:
        """Delete the local versions that a history withdraws, and return whether any is new."""
        history = with_withdrawals(self.history, offered)
        pairs = zip(self.history, history, strict=True)
        if not (
            new := [now for before, now in pairs if now.withdrawals and not before.withdrawals]
        ):
            return False
        write_durably(self._directory / HISTORY, history_bytes(history))
        self.history = history
        delete_withdrawn(self._directory, self._directory, history)
        for why in dict.fromkeys(each.withdrawal for each in new):
            log.warning("follow.withdrawn", why=why)
        return True

    def _switch(self, history: History) -> None:
        write_durably(self._directory / HISTORY, history_bytes(history))
        here = {each.name for each in self._directory.glob("v[0-9]*-*")}
        recent = [it for it in dict.fromkeys(it.folder for it in reversed(history)) if it in here]
        served = self.in_use()
        unused = {*recent[KEPT:]} - {served.folder if served else ""}
        discard(self._directory / each for each in unused)
        for draft in self._directory.glob(".v*.part"):
            shutil.rmtree(draft, ignore_errors=True)
