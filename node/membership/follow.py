"""Keep a local copy of a mesh's newest certified model without being a member.

A follower downloads one full checkpoint. From then on it fetches the signed deltas of each cut,
applies them as members do, and compares the result with the root that a quorum certified. It falls
back to a full checkpoint when it was offline for longer than members keep deltas, or when the
deltas are larger than the model. Without a valid invitation, it can follow only a public model.

    DIR/genesis/       the genesis document and the tokenizer
    DIR/checkpoints/   the newest certified checkpoints, as in a node's directory
    DIR/invitation     presented with each request
    DIR/follow.json    the members' join ports
    DIR/proxy          the URL of the HTTP proxy, if one was given
"""

import asyncio
import json
import os
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from shoal.aggregation.rules.rule import Deltas
from shoal.compression.frame import FrameError
from shoal.consensus.errors import ConsensusError
from shoal.consensus.ledger.invitations import Invitation
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES
from shoal.gossip.errors import GossipError
from shoal.node.common.addresses import split_peer
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import PeerError, UnreachableError, UserError
from shoal.node.common.progress import report_progress
from shoal.node.common.proxy import PROXY_VARIABLE, Proxy
from shoal.node.membership.contact_mesh import (
    acquaintances,
    fetch_mesh,
    fetch_newest,
    open_holders,
    write_mesh,
)
from shoal.node.membership.invitations import REFUSALS, keep_invitation, kept_invitation
from shoal.node.network import transfers
from shoal.node.network.transfer_messages import Description
from shoal.node.replication.next_checkpoint import CheckpointWriter
from shoal.node.storage.certified_checkpoint import CertificateCache
from shoal.node.storage.checkpoint_dirs import best_height, name_best, unread
from shoal.node.storage.genesis import load_document

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub
    from shoal.node.replication.fetch import Holders

log = structlog.get_logger()


FOLLOW_NAME, PROXY_NAME = "follow.json", "proxy"
# Complete checkpoints to keep: the newest, and the one that may still be serving requests.
KEPT = 2
# The polling interval for the next checkpoint is a fraction of the time that the last one took.
ASK_MIN_S, ASK_MAX_S, ASK_SHARE = 0.5, 30.0, 0.25
# Members delete checkpoints, so the next one may never arrive. After this many seconds, check
# whether they are past it.
NEWEST_EVERY_S = 30.0
# Members evaluate a checkpoint some time after it is committed.
BEST_EVERY_S = 10.0
# Seconds between refreshes of the members' addresses, and between retries while offline.
ADDRESSES_EVERY_S, ALONE_S = 600.0, 5.0
# The errors for which a member's response is rejected.
INVALID = (PeerError, GossipError, ConsensusError, FrameError)


async def until_reachable[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request until a member responds."""
    while True:
        try:
            return await ask()
        except UnreachableError as error:
            report_progress(f"waiting for the network or the mesh: {error}")
            await asyncio.sleep(ALONE_S)


async def begin_following(
    address: str,
    directory: Path,
    *,
    invitation: Invitation,
    contact: bytes | None,
    proxy: Proxy | None = None,
) -> None:
    """Fetch a mesh's newest checkpoint from `address` into a new directory.

    Retries until a member responds, and resumes after an interruption. Other errors are as in
    `fetch_mesh`.
    """
    fetch = partial(
        fetch_mesh,
        address,
        directory,
        invitation=invitation,
        contact=contact,
        follows=True,
        proxy=proxy,
    )
    fetched = await until_reachable(fetch)
    await asyncio.to_thread(write_mesh, directory, fetched)
    keep_invitation(directory, invitation)
    write_contacts(directory, fetched.join_ports)


def is_following(directory: Path) -> bool:
    """Whether `begin_following` has finished here."""
    return (directory / FOLLOW_NAME).is_file()


def follower_proxy(directory: Path, flag: str | None) -> Proxy | None:
    """Return the proxy of the flag, the environment or the directory; raises UserError."""
    path = directory / PROXY_NAME
    stored = path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
    layers = {"--proxy": flag, PROXY_VARIABLE: os.environ.get(PROXY_VARIABLE), str(path): stored}
    origin, url = next((name, url) for name, url in layers.items() if url is not None)
    try:
        return Proxy.parse(url)
    except ValueError as error:
        raise UserError(f"{origin}: {error}") from None


def keep_proxy(directory: Path, url: str) -> None:
    """Store a proxy's URL for later starts; "" means no proxy."""
    write_durably(directory / PROXY_NAME, f"{url}\n".encode(), private=True)


def write_contacts(directory: Path, join_ports: dict[bytes, str]) -> None:
    """Store the members' join ports. This marks the directory as a follower's."""
    contacts = [f"{member.hex()}@{address}" for member, address in sorted(join_ports.items())]
    write_durably(directory / FOLLOW_NAME, (json.dumps({"contacts": contacts}) + "\n").encode())


class Polling(ABC):
    """Asks the members' join ports for a newer model, and waits while none of them responds."""

    # The least and the longest pause between two questions.
    ask_s = (ASK_MIN_S, ASK_MAX_S)

    def __init__(
        self, directory: Path, mesh_id: bytes, clock: Callable[[], float], proxy: Proxy | None
    ) -> None:
        self._directory, self._mesh_id, self._clock, self._proxy = directory, mesh_id, clock, proxy
        invitation = kept_invitation(directory)
        self._invitation = b"" if invitation is None else invitation.to_bytes()
        try:
            contacts = json.loads((directory / FOLLOW_NAME).read_bytes())["contacts"]
            self._contacts = {bytes.fromhex(each[:64]): split_peer(each)[1] for each in contacts}
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise UserError(f"{directory / FOLLOW_NAME} cannot be read: {error}") from None
        # When a member last confirmed that the local model is the newest.
        self.checked_s = 0.0
        self._turn = 0
        self._is_offline = False
        # Set once a model is on disk.
        self.begun = asyncio.Event()

    @property
    @abstractmethod
    def position(self) -> dict[str, int]:
        """What identifies the local model in the log."""

    @abstractmethod
    async def advance(self, holders: Holders) -> bool:
        """Fetch a newer model if there is one, and return whether there was; raises FetchFailed."""

    async def learn_the_best(self, holders: Holders) -> None:  # noqa: B027 - optional
        """Ask which of the local models to serve."""

    @property
    def age_s(self) -> float:
        """Seconds since a member last confirmed that the local model is the newest."""
        return max(0.0, self._clock() - self.checked_s)

    async def run(self) -> None:
        """Fetch new models forever."""
        while True:
            await self._follow_for(ADDRESSES_EVERY_S)
            if self._is_offline:
                await asyncio.sleep(ALONE_S)

    def _log_connectivity(self, *, is_offline: bool, why: str = "") -> None:
        """Log transitions between offline and online."""
        if is_offline and not self._is_offline:
            cause = {"why": self._proxy.explain(why, "a member's join port")} if self._proxy else {}
            if refusal := next((text for code, text in REFUSALS.items() if code in why), ""):
                cause = {"why": f"{refusal}, and pass it to `shoal follow --token`"}
            log.warning("follow.offline", **self.position, unchecked_s=round(self.age_s), **cause)
        if self._is_offline and not is_offline:
            log.info("follow.online", **self.position)
        self._is_offline = is_offline

    async def _follow_for(self, seconds: float) -> None:
        """Fetch new models for `seconds`, or until no member responds."""
        loop = asyncio.get_running_loop()
        began = advanced_at = asked_best = loop.time()
        pause, longest = self.ask_s
        async with open_holders(self._contacts, self._invitation, self._proxy) as holders:
            while loop.time() < began + seconds:
                try:
                    is_new = await self.advance(holders)
                except transfers.FetchFailed as error:
                    log.debug("follow.unanswered", why=str(error))
                    self._log_connectivity(is_offline=True, why=str(error))
                    return
                self._log_connectivity(is_offline=False)
                if is_new or loop.time() > asked_best + BEST_EVERY_S:
                    asked_best = loop.time()
                    await self.learn_the_best(holders)
                if is_new:
                    now = loop.time()
                    pause = min(longest, max(self.ask_s[0], ASK_SHARE * (now - advanced_at)))
                    advanced_at = now
                else:
                    await asyncio.sleep(pause)
            await self._look_up_addresses(holders)

    async def _look_up_addresses(self, holders: Holders) -> None:
        for stub in holders.values():
            if found := await acquaintances(stub, self._mesh_id):
                known = {each.node_id: each.join_address for each in found}
                self._contacts |= known
                await asyncio.to_thread(write_contacts, self._directory, self._contacts)
                return


class Follower(Polling):
    """Keeps a directory that `begin_following` created up to date."""

    def __init__(
        self, directory: Path, clock: Callable[[], float] = time.time, proxy: Proxy | None = None
    ) -> None:
        """`clock` returns Unix time. Raises DamagedError or UserError if files are damaged."""
        self._genesis, tokenizer = load_document(directory / "genesis")
        super().__init__(directory, self._genesis.mesh_id, clock, proxy)
        certifier = CertificateCache(self._genesis)
        checkpoints = directory / "checkpoints"
        self._writer = CheckpointWriter(checkpoints, self._genesis, tokenizer, certifier)
        self.checked_s = self._written_s()
        self._newest_asked_s = 0.0
        if self.height:
            self.begun.set()

    @property
    def height(self) -> int:
        """The height of the newest local checkpoint, or 0 if there is none."""
        return max(self._writer.store.heights(), default=0)

    @property
    def position(self) -> dict[str, int]:
        """The height, for the log."""
        return {"height": self.height}

    def _written_s(self) -> float:
        path = self._writer.store.path(self.height)
        return path.stat().st_mtime if path.is_dir() else 0.0

    async def learn_the_best(self, holders: Holders) -> None:
        """Mark the checkpoint that a member reports as the best, if it is on disk."""
        for stub in holders.values():
            try:
                reported = await transfers.fetch_best(stub, self._genesis.mesh_id)
            except transfers.FetchFailed:
                continue
            best = reported if reported in self._writer.store.heights() else None
            if best != best_height(self._directory):
                await asyncio.to_thread(name_best, self._directory, best)
                log.info("follow.best", height=best)
            return

    async def advance(self, holders: Holders) -> bool:
        """Fetch a newer checkpoint if there is one, and return whether there was.

        `holders` are clients of the members' join ports. Raises FetchFailed if none responds.
        """
        advanced = await self._next(holders) if self.height else None
        if advanced is None:
            advanced = await self._newest(holders)
            self._newest_asked_s = self._clock()
        if advanced:
            self.begun.set()
            await asyncio.to_thread(self._remove_old)
        self.checked_s = self._clock()
        return advanced

    async def _next(self, holders: Holders) -> bool | None:
        """Build the next checkpoint from its deltas, and return whether it exists yet.

        Returns None if a full download is needed, as when the next checkpoint has been deleted.
        """
        unanswered = ""
        was_refused = False
        for _ in holders:
            # Rotate through the members, because one of them may lag behind.
            self._turn += 1
            name, stub = [*holders.items()][self._turn % len(holders)]
            try:
                described = await transfers.fetch_description(
                    stub, self._genesis.mesh_id, self.height + 1
                )
                if await self._is_far_behind(stub):
                    return None
                if not await self._add_deltas(stub, described):
                    return None
            except transfers.NotHeld:
                return None if await self._has_missed_next(holders) else False
            except transfers.FetchFailed as error:
                unanswered = f"{name}: {error}"
            except INVALID as error:
                log.warning("follow.refused", member=name, why=str(error))
                was_refused = True
            else:
                return True
        if was_refused:
            # The local checkpoint may be damaged.
            return None
        raise transfers.FetchFailed(unanswered)

    async def _has_missed_next(self, holders: Holders) -> bool:
        """Return whether a member is already past the next checkpoint.

        If none is, that checkpoint is still to come or is on another member, with its deltas.
        """
        if self._clock() < self._newest_asked_s + NEWEST_EVERY_S:
            return False
        for stub in holders.values():
            with suppress(transfers.FetchFailed, *INVALID):
                newest = await transfers.fetch_description(stub, self._genesis.mesh_id, 0)
                if newest.height > self.height + 1:
                    return True
        self._newest_asked_s = self._clock()
        return False

    async def _is_far_behind(self, stub: Stub) -> bool:
        """Return whether the missed deltas are likely larger than the newest checkpoint.

        The estimate uses the size of the last local deltas. Raises like `fetch_description`.
        """
        if self.age_s < NEWEST_EVERY_S:
            return False
        newest = await transfers.fetch_description(stub, self._genesis.mesh_id, 0)
        last = self._writer.store.path(self.height) / "deltas.bin"
        size = last.stat().st_size if last.is_file() else 0
        return (newest.height - self.height) * size > newest.anchor_bytes

    async def _add_deltas(self, stub: Stub, described: Description) -> bool:
        """Fetch the deltas of the next cut and write its checkpoint.

        Returns False if the member does not provide them, they are larger than the model, or they
        do not suffice. Raises FetchFailed or one of INVALID.
        """
        found = await asyncio.to_thread(self._writer.certifier.check, described)
        count = len(found.cut)
        if self._genesis.recipe.is_exact:
            # One dense update is as large as the model.
            return False
        if self._genesis.rule.cut_bytes(found.conditions, count) > described.anchor_bytes:
            return False
        if await asyncio.to_thread(self._writer.needs_download, found):
            return False
        try:
            earlier = {
                height: await self._earlier_cut(stub, height)
                for height in self._genesis.rule.looks_back_to(self.height)
            }
            deltas, size = await self._fetch_cut(stub, described)
        except transfers.NotHeld:
            return False
        await asyncio.to_thread(self._writer.write_next, described, deltas, earlier)
        log.info("follow.checkpoint", height=described.height, deltas=count, bytes=size)
        return True

    async def _earlier_cut(self, stub: Stub, height: int) -> Deltas:
        """Load an earlier cut from disk, or fetch it if its checkpoint was a full download."""
        deltas = await asyncio.to_thread(self._writer.kept_cut, height)
        if deltas is None:
            described = await transfers.fetch_description(stub, self._genesis.mesh_id, height)
            deltas, _ = await self._fetch_cut(stub, described)
        return deltas

    async def _fetch_cut(self, stub: Stub, described: Description) -> tuple[Deltas, int]:
        """Return the deltas of a checkpoint and their size in bytes."""
        path = self._writer.store.directory / ".deltas.new"
        found = await asyncio.to_thread(self._writer.certifier.check, described)
        item_bytes = 4 + BLOB_OVERHEAD_BYTES + self._writer.frame_bytes_max
        try:
            with path.open("wb") as file:
                size = await transfers.fetch_delta_log(
                    stub,
                    self._genesis.mesh_id,
                    described.height,
                    file.write,
                    limit_bytes=4 + len(found.cut) * item_bytes,
                )
            return await asyncio.to_thread(self._writer.read_cut, described, path), size
        finally:
            path.unlink(missing_ok=True)

    async def _newest(self, holders: Holders) -> bool:
        """Download the newest checkpoint in full; returns whether it is newer than the local
        one."""
        directory = self._writer.store.directory
        part = await fetch_newest(holders, self._genesis, self._writer.certifier, directory)
        if part is None:
            return False
        try:
            await asyncio.to_thread(self._writer.write_fetched, part)
        except INVALID as error:
            raise transfers.FetchFailed(str(error)) from None
        finally:
            shutil.rmtree(part.path, ignore_errors=True)
        size = 4 * self._genesis.schema.layout.total
        log.info("follow.checkpoint", height=part.height, deltas=0, bytes=size)
        return True

    def _remove_old(self) -> None:
        """Delete all checkpoints but the newest and the best, unless they are being read."""
        store = self._writer.store
        for height in set(store.heights()[:-KEPT]) - {best_height(self._directory)}:
            with unread(store.path(height)) as free:
                if free:
                    shutil.rmtree(store.path(height), ignore_errors=True)
