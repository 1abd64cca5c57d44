"""Fetch a checkpoint from several holders at once; fetch_plan.py decides whom to ask for what.

All holders are asked for their newest checkpoint, and the newest valid one is taken. Its chunks are
then fetched from any holder that has them and checked against their addresses, which the certified
root covers. They are stored in `.<height>.part`, so an interrupted fetch can resume. Only a few
chunks are in memory at a time.
"""

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from shoal.consensus.errors import ConsensusError
from shoal.gossip.chunks.chunks import chunk_address
from shoal.gossip.errors import GossipError
from shoal.node.common.cancellation import cancel_and_wait
from shoal.node.common.counters import Meters
from shoal.node.common.downloads import Downloads, OnData
from shoal.node.common.errors import PeerError
from shoal.node.common.progress import report_progress
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.network import transfers
from shoal.node.network.pace import Pace
from shoal.node.network.transfer_messages import Description
from shoal.node.replication.chunk_store import ChunkDirectory, part_path, parts_in, sizes_of
from shoal.node.replication.fetch_plan import Ask, FetchPlan, FetchSettings

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub

    Holders = Mapping[str, Stub]

log = structlog.get_logger()

# A partial checkpoint is resumed only if it is at most this many heights behind the newest one.
RESUME_BEHIND = 8
DESCRIBE_TIMEOUT_S = 15.0
HOLDINGS_TRIES = 3
HOLDINGS_RETRY_S = 0.5
NEWEST = 0


class ChunkFetch:
    """One fetch of chunks of one height; create it, `run` it once."""

    def __init__(
        self,
        *,
        mesh_id: bytes,
        height: int,
        manifest: Sequence[bytes],
        sizes: Mapping[bytes, int],
        holders: Holders,
        keep: Callable[[bytes, bytes], None],
        meters: Meters,
        settings: FetchSettings,
        bucket: TokenBucket | None = None,
    ) -> None:
        """manifest: all addresses of the height, in order; sizes: the size of each chunk to fetch,
        by address; holders: possible holders, by a name for the log; keep: called in a thread with
        an address and its checked bytes; bucket: the rate limit of a repair, which fetches all
        available chunks before it fails for a missing one."""
        self._mesh_id = mesh_id
        self._height = height
        self._manifest = manifest
        self._sizes = sizes
        self._holders = holders
        self._keep = keep
        self._meters = meters
        self._bucket = bucket
        self._lost: list[bytes] = []
        self._plan = FetchPlan(sizes, settings)
        self._asking: set[asyncio.Task[None]] = set()
        self._flights: dict[Ask, asyncio.Task[None]] = {}
        self._called_off: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        self._paces = defaultdict[str, Pace](Pace)
        # The most bytes of each chunk that a holder has sent, their sum, and whom to tell.
        self._received = defaultdict[bytes, int](int)
        self._received_bytes, self._total_bytes = 0, sum(sizes.values())
        self._on_data: OnData = lambda received, left: None

    async def run(self) -> None:
        """Fetch everything; raises FetchFailed with a chunk that is not available."""
        # Nobody waits for a repair.
        downloads = self._meters.downloads if self._bucket is None else Downloads()
        with downloads.one(self._total_bytes) as self._on_data:
            await self._run()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        self._asking = {
            loop.create_task(self._learn_holdings(name), name=f"holdings {name}")
            for name in self._holders
        }
        try:
            while not self._plan.done:
                self._changed.clear()
                now = loop.time()
                report_progress(
                    f"fetching {_name(self._height)}, chunks",
                    len(self._sizes) - self._plan.missing,
                    len(self._sizes),
                )
                self._call_off(self._plan.stalled(now))
                for ask in self._plan.asks(now):
                    task = loop.create_task(self._pull(ask), name=f"chunk from {ask.holder}")
                    self._flights[ask] = task
                self._require_hope()
                if self._plan.done:
                    break
                await self._wait(self._plan.wake_at(now))
                self._raise_bugs()
        finally:
            await cancel_and_wait(*self._asking, *self._flights.values(), *self._called_off)
        if self._lost:
            raise self._failure(self._lost[0])

    async def _wait(self, until: float | None) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout_at(max(until, loop.time() + 0.001) if until else None):
                await self._changed.wait()
        except TimeoutError:
            return

    def _raise_bugs(self) -> None:
        """Raise unexpected exceptions of tasks, which are bugs."""
        for task in [*self._asking, *self._flights.values()]:
            if task.done() and not task.cancelled() and (error := task.exception()) is not None:
                raise error
        self._flights = {ask: task for ask, task in self._flights.items() if not task.done()}
        self._called_off = [task for task in self._called_off if not task.done()]

    def _require_hope(self) -> None:
        if any(not task.done() for task in self._asking):
            return
        while (lost := self._plan.nobody_has()) is not None:
            if self._bucket is None:
                raise self._failure(lost)
            self._lost.append(lost)
            self._plan.forget(lost)

    def _failure(self, lost: bytes) -> transfers.FetchFailed:
        gone = "; ".join(f"{name}: {why}" for name, why in sorted(self._plan.gone().items()))
        return transfers.FetchFailed(
            f"no member has chunk {self._manifest.index(lost)} ({lost.hex()[:16]}) of "
            f"{_name(self._height)}: {len(self._holders)} asked"
            + (f", {len(self._plan.gone())} given up ({gone})" if gone else "")
        )

    async def _learn_holdings(self, name: str) -> None:
        """Ask a holder which chunks it has; without a reply it counts as having none."""
        try:
            for attempt in range(HOLDINGS_TRIES):
                await asyncio.sleep(attempt * HOLDINGS_RETRY_S)
                try:
                    held = await transfers.fetch_holdings(
                        self._holders[name], self._mesh_id, self._height, self._manifest
                    )
                except transfers.NotHeld:
                    return
                except transfers.FetchFailed as error:
                    log.debug("holdings.failed", holder=name, why=str(error))
                else:
                    self._plan.holder(name, held.addresses)
                    return
        except PeerError as error:
            self._meters.rejected[error.reason] += 1
            log.warning("holdings.refused", holder=name, why=str(error))
        finally:
            self._changed.set()

    async def _pull(self, ask: Ask) -> None:
        name, address = ask
        loop = asyncio.get_running_loop()
        try:
            await self._download(name, address)
        except transfers.NotHeld:
            self._plan.lacks(name, address)
        except transfers.FetchFailed as error:
            self._plan.failed(name, address, loop.time(), str(error))
        except PeerError as error:
            self._meters.rejected[error.reason] += 1
            log.warning(
                "chunk.refused",
                holder=name,
                height=self._height,
                chunk=self._manifest.index(address),
                why=str(error),
            )
            self._call_off(self._plan.sent_invalid(name, str(error)))
        else:
            self._meters.pieces["fetched"] += 1
            self._call_off(self._plan.arrived(name, address, loop.time()))
        finally:
            self._changed.set()

    async def _download(self, name: str, address: bytes) -> None:
        size = self._sizes[address]
        if self._bucket is not None:
            await asyncio.sleep(self._bucket.take(size, asyncio.get_running_loop().time()))
        before = 0

        def advanced(received: int, left: int) -> None:
            nonlocal before
            self._plan.advanced(name, address, received - before, asyncio.get_running_loop().time())
            before = received
            if (new := received - self._received[address]) > 0:
                self._received[address] = received
                self._received_bytes += new
                self._on_data(self._received_bytes, self._total_bytes - self._received_bytes)

        stub, pace = self._holders[name], self._paces[name]
        data = await transfers.fetch_chunk(
            stub, self._mesh_id, self._height, address, size=size, pace=pace, on_data=advanced
        )
        self._meters.received_bytes["bulk"] += len(data)

        def check_and_keep() -> None:
            if chunk_address(data) != address:
                raise PeerError("chunk-hash", "the chunk does not match its hash")
            self._keep(address, data)

        await asyncio.to_thread(check_and_keep)

    def _call_off(self, asks: Sequence[Ask]) -> None:
        for ask in asks:
            task = self._flights.pop(ask, None)
            if task is not None and task is not asyncio.current_task():
                task.cancel()
                self._called_off.append(task)


async def fetch_checkpoint(
    *,
    mesh_id: bytes,
    holders: Holders,
    certify: Callable[[Description], object],
    directory: Path,
    anchor_bytes: int,
    above: int,
    meters: Meters,
    settings: FetchSettings | None = None,
    height: int = NEWEST,
) -> ChunkDirectory | None:
    """Fetch the newest checkpoint that `holders` have, in chunks, into `.<height>.part`.

    certify: called in a thread, raises PeerError, GossipError or ConsensusError for a description
    that is not certified (its addresses included); directory: of the checkpoints;
    anchor_bytes: size of an anchor of this mesh; above: ignore this height and lower ones;
    height: fetch this one instead of the newest.

    Returns the directory with every chunk in it, None if nobody has a newer checkpoint. Raises
    FetchFailed if none of `holders` answers, or with the chunk that none of them has.
    """
    parts = parts_in(directory)
    found = await descriptions(mesh_id, holders, height, certify, meters)
    offers = {each.height: each for each in found.values() if each.height > above}
    if not offers:
        return None
    newest = max(offers)
    for begun in sorted(parts, reverse=True):
        if max(above, newest - RESUME_BEHIND - 1) < begun < newest and begun not in offers:
            again = await descriptions(mesh_id, holders, begun, certify, meters, required=False)
            offers.update((each.height, each) for each in again.values())
    chosen = offers[max(parts.keys() & offers.keys(), default=newest)]
    for begun, path in parts.items():
        if begun < chosen.height:
            await asyncio.to_thread(shutil.rmtree, path, ignore_errors=True)
    part = ChunkDirectory(part_path(directory, chosen.height), chosen.height, anchor_bytes)
    await fill(part, chosen, mesh_id, holders, meters, settings or FetchSettings())
    return part


async def fill(
    part: ChunkDirectory,
    described: Description,
    mesh_id: bytes,
    holders: Holders,
    meters: Meters,
    settings: FetchSettings,
    bucket: TokenBucket | None = None,
) -> None:
    """Fetch the chunks that a directory lacks of a certified checkpoint; raises FetchFailed."""
    sizes = sizes_of(described)
    here = await asyncio.to_thread(_prepare, part, described, sizes)
    log.info(
        "checkpoint.fetching",
        height=described.height,
        chunks=len(sizes),
        here=len(here),
        holders=len(holders),
    )
    await ChunkFetch(
        mesh_id=mesh_id,
        height=described.height,
        manifest=described.addresses,
        sizes={address: size for address, size in sizes.items() if address not in here},
        holders=holders,
        keep=part.write,
        meters=meters,
        settings=settings,
        bucket=bucket,
    ).run()


def _name(height: int) -> str:
    return f"checkpoint {height}" if height else "the genesis"


def _prepare(
    part: ChunkDirectory, described: Description, sizes: Mapping[bytes, int]
) -> frozenset[bytes]:
    """Create the directory of a partial fetch, or check what an earlier one left in it."""
    if part.description() != described:
        # Before the first chunk; another certificate for the same anchor may replace the old one.
        part.describe(described)
    return part.verified(sizes)


async def descriptions(
    mesh_id: bytes,
    holders: Holders,
    height: int,
    certify: Callable[[Description], object],
    meters: Meters,
    *,
    required: bool = True,
) -> dict[str, Description]:
    """Ask all holders at once to describe the checkpoint of a height; returns the valid replies."""
    failures: list[str] = []

    async def ask(name: str) -> Description | None:
        try:
            async with asyncio.timeout(DESCRIBE_TIMEOUT_S):
                described = await transfers.fetch_description(holders[name], mesh_id, height)
            await asyncio.to_thread(certify, described)
        except transfers.NotHeld:
            return None
        except TimeoutError:
            failures.append(f"{name}: no answer within {DESCRIBE_TIMEOUT_S:.0f} s")
        except transfers.FetchFailed as error:
            failures.append(f"{name}: {error}")
        except (PeerError, GossipError, ConsensusError) as error:
            meters.rejected[error.reason] += 1
            log.warning("checkpoint.refused", holder=name, why=str(error))
            failures.append(f"{name}: {error}")
        else:
            return described
        return None

    answers = await asyncio.gather(*(ask(name) for name in holders))
    found = {name: each for name, each in zip(holders, answers, strict=True) if each is not None}
    if required and not found and len(failures) == len(holders):
        raise transfers.FetchFailed(
            "; ".join(failures) or "no member is known to have the checkpoint"
        )
    return found
