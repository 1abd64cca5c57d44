"""The files of a job that sites send each other, and who may have which."""

import asyncio
import hashlib
import os
import re
import time
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import BinaryIO

import numpy as np

from shoal.jobs.core.board import Board
from shoal.jobs.core.job import Job
from shoal.jobs.kinds.evaluation.models import MODEL_FILE
from shoal.jobs.kinds.model.slow_sites import await_downloads
from shoal.jobs.models.draft import ANCHOR, DRAFT, TOKENIZER, TOKENIZER_BYTES_MAX, read_draft
from shoal.jobs.network.messages import DATA_BYTES_MAX
from shoal.jobs.sums.summands import BYTES_MAX, SUMS_MAX, file_name
from shoal.node.common.atomic_files import TEMPORARY, settle, sync
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Watch
from shoal.node.common.threads import aside
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.transfer_messages import WantFile
from shoal.node.network.transfers import FILE_WAIT_S, FetchFailed, download_file
from shoal.node.storage.genesis import DOCUMENT_BYTES_MAX, Genesis

PAUSE_S, PAUSE_MAX_S = 0.05, 10.0
_TOKENIZER_FILE = re.compile(rf"{TOKENIZER}(/[^/.\0][^/\0]*){{1,2}}")
_SUMMAND = re.compile(r"sums/(\d{1,4})-(\d{1,2})")
_SIZE_BYTES = 4


def may_read(job: Job, site: str, name: str, departed: Collection[str]) -> bool:
    """Whether a site may have a file. Weights and sums are only for those that take part."""
    if _is_private(name):
        return site in job.participants and site not in job.dropouts(departed)
    return site in job.proposal.sites and bool(name == DRAFT or _TOKENIZER_FILE.fullmatch(name))


async def serve(board: Board, caller: str, job_id: str, name: str) -> AsyncGenerator[bytes]:
    """Yield a file in pieces; raises PeerError.

    A summand is followed by all later ones of its site as they appear, each after its size.
    """
    watch = Watch(board.changed, board.written)
    try:
        async with asyncio.timeout(FILE_WAIT_S):
            # The caller may have learned of the job, or of its start, before this node.
            while not ((job := await board.find(job_id)) and (job.start or not _is_private(name))):
                await watch.wait()
        place, summand = board.site.place(job), _SUMMAND.fullmatch(name)
        for number in count(int(summand[1])) if summand else [0]:
            path = place / (file_name(number, int(summand[2])) if summand else name)
            async with asyncio.timeout(FILE_WAIT_S):
                while may_read(board.jobs.get(job_id, job), caller, name, board.departed):
                    if not summand or path.exists():
                        break
                    await watch.wait()
                else:
                    raise PeerError("not-a-participant", "this site may not have that file")
            with path.open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                # Most summands are small and just written, so reading one needs no thread.
                if summand:
                    yield size.to_bytes(_SIZE_BYTES) + file.read(DATA_BYTES_MAX - _SIZE_BYTES)
                while file.tell() < size and (
                    data := await aside(partial(file.read, DATA_BYTES_MAX), None)
                ):
                    yield data
    except OSError:
        raise PeerError("no-such-file", "this node does not have that file") from None


async def follow_summands(
    board: Board, job: Job, site: str, place: int, stored: Callable[[int], None]
) -> None:
    """Store another site's summands as they appear, until cancelled. `stored` gets their number.

    They are not durable, so a job that starts again fetches them again.
    """
    directory, number, failures, pending = board.site.place(job), 0, 0, bytearray()

    def take(data: bytes) -> None:
        nonlocal number, failures
        pending.extend(data)
        if (size := int.from_bytes(pending[:_SIZE_BYTES])) > BYTES_MAX or number >= SUMS_MAX:
            raise PeerError("oversized", "the file is larger than the job allows")
        if len(pending) >= _SIZE_BYTES + size:
            (directory / file_name(number, place)).write_bytes(pending[_SIZE_BYTES:])
            pending.clear()
            number, failures = number + 1, 0
            stored(number)

    while True:
        pending.clear()
        with suppress(FetchFailed, PeerError):
            want = WantFile(job.id, file_name(number, place))
            await fetch_file(board, site, want, take, SUMS_MAX * (_SIZE_BYTES + BYTES_MAX))
        await asyncio.sleep(min(PAUSE_S * 2 ** min(failures, 8), PAUSE_MAX_S))
        failures += 1


async def fetch_file(
    board: Board,
    site: str,
    want: WantFile,
    take: Callable[[bytes], object],
    bytes_max: int,
    offset: int = 0,
) -> None:
    """Pass the pieces of another site's file to `take`; raises FetchFailed or PeerError."""
    stub, mesh = strict_stub(board.channel(site, is_bulk=True)), bytes.fromhex(board.site.mesh)
    await download_file(stub, mesh, want, take, limit_bytes=bytes_max, offset=offset)


def _is_private(name: str) -> bool:
    return bool(name == ANCHOR or _SUMMAND.fullmatch(name) or MODEL_FILE.fullmatch(name))


async def download(
    board: Board,
    job: Job,
    name: str,
    sources: Sequence[str],
    *,
    bytes_max: int,
    check: Callable[[Path], object] = lambda path: None,
) -> None:
    """Store a file of a job from the first source that has it, for however long that takes.

    `check` raises PeerError for a wrong file. An interrupted download continues at the same source,
    so that a wrong file is always the fault of one.
    """
    path = board.site.place(job) / name
    partial_file = path.with_name(path.name + TEMPORARY)
    # The source of the partial file, and how much of it is there.
    begun_at, size = "", 0

    def take(file: BinaryIO, source: str, data: bytes) -> None:
        nonlocal begun_at, size
        if source != begun_at:
            begun_at, size = source, file.truncate(0)
        size += file.write(data)
        if activity := board.activities.get(job.id):
            activity.downloaded(time.time(), size / bytes_max)

    def keep() -> None:
        check(partial_file)
        settle(partial_file, path)

    for attempt in count():
        if path.exists():
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        source, want = sources[attempt % len(sources)], WantFile(job.id, name)
        try:
            with partial_file.open("ab" if begun_at else "wb") as file:
                offset = size if source == begun_at else 0
                await fetch_file(
                    board, source, want, partial(take, file, source), bytes_max, offset
                )
                file.flush()
                await aside(partial(sync, file.fileno()), None)
            await aside(keep, None)
        except (FetchFailed, PeerError) as error:
            if isinstance(error, PeerError):
                begun_at = ""
            await asyncio.sleep(min(PAUSE_S * 2 ** min(attempt // len(sources), 8), PAUSE_MAX_S))


def _require_hash(digest: bytes, path: Path) -> None:
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").digest() != digest:
            raise PeerError("wrong-hash", "the file has another hash than the job states")


async def fetch_draft(board: Board, job: Job) -> None:
    """Get what a site needs to decide on a model: its draft and its tokenizer, but no weights.

    Raises UserError if the draft is invalid.
    """
    place, proposer = board.site.place(job), job.proposer
    if job.proposal.draft is None or proposer == board.site.id:
        return
    others = job.proposal.sites.keys() - {board.site.id, proposer}
    sources = [proposer, *sorted(others & board.present)]
    check = partial(_require_hash, bytes.fromhex(job.proposal.draft))
    await download(board, job, DRAFT, sources, bytes_max=DOCUMENT_BYTES_MAX, check=check)
    genesis, left = await aside(partial(read_draft, job, place), None), TOKENIZER_BYTES_MAX
    (place / TOKENIZER).mkdir(exist_ok=True)
    for name, digest in genesis.tokenizer_hashes.items():
        path, check = f"{TOKENIZER}/{name}", partial(_require_hash, digest)
        await download(board, job, path, sources, bytes_max=left, check=check)
        left -= (place / path).stat().st_size


async def fetch_weights(board: Board, job: Job, genesis: Genesis) -> None:
    """Get the initial weights of a job that this site takes part in, and let the others do so."""
    proposer = job.proposer
    others = sorted(job.participants.keys() - {board.site.id, proposer})

    def check(path: Path) -> None:
        genesis.read_anchor(np.fromfile(path, np.uint8).data)

    size = 4 * genesis.schema.layout.total
    await download(board, job, ANCHOR, [proposer, *others], bytes_max=size, check=check)
    await await_downloads(board, job, size)
