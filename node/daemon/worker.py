"""Runs a member's calls (member/calls.py) with the node's model, disk and connections."""

import asyncio
import random
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.aggregation.rules.rule import Outcome, Slice
from shoal.compression.blob import Blob
from shoal.consensus.pbft.effects import Decided
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta, DeltaReference
from shoal.gossip.relay.relay_events import Arriving
from shoal.node.common.errors import DamagedError, PeerError
from shoal.node.daemon.cut_timing import CutTimes
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.pushing import slice_reference
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.identity.identity import short
from shoal.node.member import calls
from shoal.node.member.events import CountOn, Event, MaySign, Notice, StageEnded
from shoal.node.member.voting import checkpoint_of
from shoal.node.network import transfers
from shoal.node.replication.chunk_store import ChunkDirectory, assemble
from shoal.node.replication.fetch import NEWEST, fetch_checkpoint
from shoal.node.storage.certified_checkpoint import (
    CertificateCache,
    CertifiedCheckpoint,
    check_state,
    write_checkpoint,
)
from shoal.node.storage.checkpoints import CheckpointStore
from shoal.node.storage.database import Database
from shoal.node.storage.frame_files import OWN_FILE_BYTES_MIN
from shoal.node.storage.recovery_advice import new_key
from shoal.node.storage.vote_memory import FORGOTTEN
from shoal.node.telemetry.run_events import CheckpointDone, Row

log = structlog.get_logger()

ASK_TIMEOUT_S = 5.0
# A checkpoint is fetched from at most this many peers. Another attempt picks new ones.
HOLDERS_MAX = 16
# Hashing this much takes about as long as handing it to a thread and back.
HASHED_INLINE_BYTES = 512 << 10


async def _hashing[T](work: Callable[[Blob], T], blob: Blob) -> T:
    return work(blob) if len(blob) <= HASHED_INLINE_BYTES else await asyncio.to_thread(work, blob)


async def perform_here(call: calls.Call[Any], model: SharedModel, database: Database) -> object:
    """Run a call that needs only the model and the database."""
    match call:
        case calls.Add(delta):
            return await model.add(delta)
        case calls.Load(reference):
            return (await model.deltas.load([reference]))[0]
        case calls.AddUp(cut, basis):
            return await model.outcome(cut, basis)
        case calls.LoadCut(height):
            kept = await database.cuts(height, height)
            return kept[0][1:] if kept else None
        case calls.Keep(delta):
            await model.keep(delta)
        case calls.AddSlice(wanted, words):
            await model.change_slices(lambda tally: tally.add_slice(wanted, words))
        case calls.EndStep(roll):
            await model.change_slices(lambda tally: tally.end_step(roll))
        case calls.Commit(cut, outcome):
            await model.commit(cut, outcome)
        case calls.Adopt(outcome):
            await model.adopt(outcome.anchor, outcome.settled)
        case calls.Resume():
            await model.after_commit()
        case calls.Retire(why):
            why = f"{why}; {new_key(database.directory)}"
            await database.put_meta(FORGOTTEN, why.encode())
            raise DamagedError(why)
        case _:
            raise AssertionError(f"{type(call).__name__} needs more than the model and database")
    return None


class NodeWorker:
    """The `Worker` of a driver. `certain` is set once this node may sign."""

    def __init__(
        self,
        state: NodeState,
        database: Database,
        tokenizer: Mapping[str, bytes],
        *,
        on_written: Callable[[CertifiedCheckpoint, Path], None],
        tell: Callable[[Row], None],
    ) -> None:
        self.certain = asyncio.Event()
        self.certificates = CertificateCache(state.genesis)
        self._state, self._model, self._links = state, state.model, state.links
        self._database, self._tokenizer = database, tokenizer
        self._on_written, self._tell = on_written, tell
        self._store = CheckpointStore(state.settings.node.directory / "checkpoints")
        self._times = CutTimes()
        # The chunks of a fetched checkpoint, until it is written.
        self._fetched: Path | None = None

    def notice(self, what: Notice | Decided) -> None:
        match what:
            case MaySign():
                self.certain.set()
            case CountOn(sequence):
                self._state.facts.sequence = sequence
            case StageEnded(height, stage, seconds):
                self._times.ended(height, stage, seconds)
            case Decided() if record := checkpoint_of(what):
                self._times.ended(record.height, "order")
                found = CertifiedCheckpoint(record, what.operation_bytes, what.certificate)
                self._state.remember(found, materialised=False)

    async def perform(self, call: calls.Call[Any], feed: Callable[[Event], None]) -> object:
        match call:
            case calls.Download(peer, item, is_small):
                if (link := self._links.small_deltas(peer)) is not None:
                    blob = link.pushed(item) or (await link.fetch(item) if is_small else None)
                    if blob:
                        return self._model.parse(blob)
                return await self._download(peer, item, feed)
            case calls.DownloadSlice(wanted):
                return await self._download_slice(wanted)
            case calls.FetchNewest(holders, above):
                if (part := await self._fetch(holders, above)) is not None:
                    self._fetched = part.path
                    return await self._checked(part)
            case calls.AskWhatIsHeld(peer, address):
                return await transfers.recall(self._links.stub(peer, address), ASK_TIMEOUT_S)
            case calls.CountStart(boot):
                if started := self._links.boots.behind(boot):
                    self._links.boots.begin(await self._database.count_on(started))
            case calls.Write(found, outcome, is_kept):
                deltas = await self._model.deltas.blobs(found.cut)
                if is_kept:
                    await self._write(found, outcome, deltas)
                await self._reached(found, sum(len(blob or b"") for blob in deltas))
                await self._model.deltas.remove_old_files()
            case _:
                return await perform_here(call, self._model, self._database)
        return None

    async def _download(
        self, peer: bytes, item: DeltaReference, feed: Callable[[Event], None]
    ) -> Delta:
        limit_bytes, files = (
            BLOB_OVERHEAD_BYTES + self._model.frame_bytes_max,
            self._model.deltas.files,
        )
        blob: Blob
        with self._state.meters.downloads.one() as count:

            def on_data(received: int, left: int) -> None:
                count(received, left)
                if left:
                    feed(Arriving(peer, item.key, received))

            fetch = partial(
                transfers.fetch_delta,
                self._links.stub(peer, is_bulk=True),
                self._model.mesh_id,
                item,
                limit_bytes=limit_bytes,
                pace=self._links.record(peer).pace,
                on_data=on_data,
            )
            if files is None:
                blob = await fetch()
            else:
                download = files.download()
                small = await fetch(write=download.write, kept_bytes=OWN_FILE_BYTES_MIN)
                blob = small or download.blob()
        self._links.record(peer).received_bytes += len(blob)
        self._state.meters.received_bytes["bulk"] += len(blob)
        return await _hashing(self._model.parse, blob)

    async def _download_slice(self, wanted: Slice) -> Blob:
        peer, known = wanted.member, self._state.member.replica.ledger.members.get(wanted.member)
        if known is None:
            raise transfers.FetchFailed("its sender is no longer a member")
        reference, link = slice_reference(peer, wanted.sha256), self._links.small_deltas(peer)
        if not (words := link.pushed(reference) if link else None):
            async with self._links.reach(peer, known.address) as stub:
                with self._state.meters.downloads.one(wanted.size) as count:
                    words = await transfers.fetch_delta(
                        stub,
                        self._model.mesh_id,
                        reference,
                        limit_bytes=wanted.size,
                        pace=self._links.record(peer).pace,
                        on_data=count,
                    )
            self._links.record(peer).received_bytes += len(words)
            self._state.meters.received_bytes["bulk"] += len(words)
        if not await _hashing(wanted.matches, words):
            raise PeerError("wrong-slice", "the slice differs from the one that its member signed")
        return words

    async def fetch_earlier(self, height: int, holders: Sequence[bytes]) -> None:
        """Download and store a checkpoint that this node has passed; raises FetchFailed."""
        if (part := await self._fetch(holders, height - 1, height)) is None:
            raise transfers.FetchFailed(f"no member has checkpoint {height} any more")
        found, outcome = await self._checked(part)
        await self._put_on_disk(found, outcome, await self._model.deltas.blobs(found.cut))
        await asyncio.to_thread(shutil.rmtree, part.path, ignore_errors=True)

    async def _fetch(
        self, holders: Sequence[bytes], above: int, height: int = NEWEST
    ) -> ChunkDirectory | None:
        genesis = self._state.genesis
        asked = random.sample(holders, min(len(holders), HOLDERS_MAX))
        return await fetch_checkpoint(
            mesh_id=genesis.mesh_id,
            holders={short(peer): self._links.stub(peer, is_bulk=True) for peer in asked},
            certify=self.certificates.check,
            directory=self._store.directory,
            anchor_bytes=4 * genesis.schema.layout.total,
            above=above,
            meters=self._state.meters,
            height=height,
        )

    async def _checked(self, part: ChunkDirectory) -> tuple[CertifiedCheckpoint, Outcome]:
        described, data = await asyncio.to_thread(assemble, part)
        found, genesis = self.certificates.check(described), self._state.genesis
        return found, await self._model.compute(
            lambda: check_state(found, described.settled, data, genesis)
        )

    async def _put_on_disk(
        self, found: CertifiedCheckpoint, outcome: Outcome, deltas: list[Blob | None]
    ) -> None:
        genesis, epochs = self._state.genesis, self._state.member.replica.epochs
        await asyncio.to_thread(
            write_checkpoint, self._store, found, outcome, genesis, self._tokenizer, epochs, deltas
        )

    async def _write(
        self, found: CertifiedCheckpoint, outcome: Outcome, deltas: list[Blob | None]
    ) -> None:
        await self._put_on_disk(found, outcome, deltas)
        self._model.written(found.height)
        self._state.remember(found, materialised=True)
        self._on_written(found, self._store.path(found.height))
        log.info(
            "checkpoint.committed",
            height=found.height,
            round=found.record.round,
            deltas=len(found.record.cut),
            root=outcome.root.hex()[:16],
            signatures=len(found.certificate.signers),
        )

    async def _reached(self, found: CertifiedCheckpoint, delta_bytes: int) -> None:
        self._times.ended(found.height, "commit")
        self._tell(self._row(found, delta_bytes))
        if self._fetched is not None:
            await asyncio.to_thread(shutil.rmtree, self._fetched, ignore_errors=True)
            self._fetched = None

    def _row(self, found: CertifiedCheckpoint, delta_bytes: int) -> CheckpointDone:
        keys = self._state.member.replica.epochs.validators(found.certificate.epoch).keys
        return CheckpointDone(
            time_s=time.time(),
            height=found.height,
            round=found.record.round,
            root=found.record.anchor_root.hex(),
            signers=[keys[signer].hex()[:16] for signer in found.certificate.signers],
            view=found.certificate.view,
            deltas=len(found.record.cut),
            delta_bytes=delta_bytes,
            tokens=found.conditions.tokens,
            stages=self._times.take(found.height),
        )
