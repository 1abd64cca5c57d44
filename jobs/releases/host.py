"""Releases in the daemon: keep this site's copies complete, and give files to those who may ask.

A site's request names the step whose files it wants, and a follower's invitation names any step.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable
from functools import partial
from pathlib import Path

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.invitations import InvitedRole, parse_invitation
from shoal.jobs.core.board import Board, logged
from shoal.jobs.core.files import fetch_file
from shoal.jobs.core.job import Job
from shoal.jobs.core.store import Store
from shoal.jobs.network.messages import DATA_BYTES_MAX
from shoal.jobs.releases.copies import keep_copies, place_of, releases_in
from shoal.jobs.releases.release import Release
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.signals import Watch
from shoal.node.common.threads import aside
from shoal.node.membership.submit_operation import bearer_refusal
from shoal.node.network.transfer_messages import WantFile
from shoal.node.network.transfers import FetchFailed
from shoal.node.replication.release_download import download_version
from shoal.node.storage.releases import LISTING, read_listing
from shoal.node.verify.release import Step, for_followers, history_bytes

log = structlog.get_logger()

AGAIN_S, AGAIN_MAX_S = 0.5, 60.0
# Asks for the history if it goes beyond this step, and otherwise gets an empty file.
_AFTER = re.compile(r"after/([0-9]{1,15})")


class ReleaseHost:
    """The releases of one node."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._by_step: dict[str, tuple[Release, Step]] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        board, watch = self._board, Watch(self._board.changed)
        last, pause_s, is_complete = 0, AGAIN_S, True
        while True:
            if board.last != last or not is_complete:
                last, is_complete = board.last, False
                with logged():
                    is_complete = await self._update()
            pause_s = AGAIN_S if is_complete else min(2 * pause_s, AGAIN_MAX_S)
            await watch.wait(None if is_complete else pause_s)

    async def _update(self) -> bool:
        """Return whether this site has every version that it should."""
        board = self._board

        def read(store: Store) -> dict[str, tuple[Release, Step]]:
            releases = releases_in(store, board.site).values()
            return {it.id: (each, it) for each in releases for it in (*each.history, *each.open)}

        before, self._by_step = self._by_step, await board.using(read)
        missing = (
            await aside(partial(keep_copies, board.site), None) if before or self._by_step else []
        )
        wanted = [it for it in missing if board.site.id not in it[0].dropouts(board.departed)]
        return all([await self._download(job, step) for job, step in reversed(wanted)])

    async def _download(self, job: Job, step: Step) -> bool:
        board = self._board
        for site in sorted((job.participants.keys() & board.present) - {board.site.id}):
            try:
                fetch = partial(self._fetch, site, step)
                size = await download_version(
                    fetch, place_of(board.site, step.content["name"]), step
                )
            except (FetchFailed, PeerError, UserError) as error:
                log.info("release.not-copied", site=job.site_name(site), why=str(error))
            else:
                log.info(
                    "release.copied", name=step.content["name"], version=step.version, bytes=size
                )
                return True
        return False

    async def _fetch(
        self, site: str, step: Step, name: str, take: Callable[[bytes], object], bytes_max: int
    ) -> None:
        await fetch_file(self._board, site, WantFile(step.id, name), take, bytes_max)

    def knows(self, step: str) -> bool:
        """Whether an id is that of a step."""
        return step in self._by_step

    async def for_site(self, caller: str, step_id: str, name: str) -> AsyncGenerator[bytes]:
        """Yield a file of a version for a site that trained it; raises PeerError."""
        release, step = self._by_step[step_id]
        job = await self._board.find(step.model["job"])
        if not job or caller not in job.participants.keys() - job.dropouts(self._board.departed):
            raise PeerError("not-a-participant", "this site may not have that file")
        async for data in self._read(release, step, name):
            yield data

    def follower_refusal(self, data: bytes, name: str) -> str | None:
        """Return a key of REFUSALS or "", and None if the invitation is not for a release."""
        try:
            invitation = parse_invitation(data)
        except ConsensusError:
            return None
        if invitation.role is not InvitedRole.RELEASE_FOLLOWER:
            return None
        if reason := bearer_refusal(invitation, self._board.ledger(), now_ms()):
            return reason
        release, step = self._by_step.get(invitation.epoch_digest.hex(), (None, None))
        offered = for_followers(release.history) if release and name in ("", release.name) else ()
        is_of_a_site = any(invitation.inviter.hex() in each.sites for each in offered)
        return "" if step in offered and is_of_a_site else "not-for-followers"

    async def for_follower(self, invitation: bytes, name: str) -> AsyncGenerator[bytes]:
        """Yield the history, or a file of the version that followers get; raises PeerError."""
        release, _ = self._by_step[parse_invitation(invitation).epoch_digest.hex()]
        offered = for_followers(release.history)
        if not (after := _AFTER.fullmatch(name)):
            async for data in self._read(release, offered[-1], name):
                yield data
        elif offered[-1].number > int(after[1]):
            data = history_bytes(offered)
            for start in range(0, len(data), DATA_BYTES_MAX):
                yield data[start : start + DATA_BYTES_MAX]

    async def _read(self, release: Release, step: Step, name: str) -> AsyncGenerator[bytes]:
        folder = place_of(self._board.site, release.name) / step.folder
        try:
            listing = await asyncio.to_thread(read_listing, folder)
            if name not in {f"{step.folder}/{each}" for each in (LISTING, *listing)}:
                raise FileNotFoundError
            with Path(folder.parent, name).open("rb") as file:  # noqa: ASYNC230
                while data := await asyncio.to_thread(file.read, DATA_BYTES_MAX):
                    yield data
        except OSError, ValueError:
            raise PeerError("no-such-file", "this node does not have that file") from None
