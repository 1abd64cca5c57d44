"""Bulk transfers of deltas, chunks, the genesis and other files: streams with a size limit.

The receiver fixes the maximum size before the first byte, and cancels on more. Nothing is trusted
here: the caller checks the data by its hash or certificate. A transfer may take any time while its
pieces keep arriving (pace.py), and continues where it was if its connection breaks.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, aclosing, contextmanager
from dataclasses import replace
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, Any, cast

import grpc

from shoal.node.common.cancellation import raise_if_cancelled
from shoal.node.common.downloads import OnData
from shoal.node.common.errors import PeerError
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.link_messages import Reference
from shoal.node.network.message_screen import sound
from shoal.node.network.pace import Pace, longest_s, piece_within_limits
from shoal.node.network.transfer_messages import (
    EPOCHS_BYTES_MAX,
    Contact,
    Description,
    GenesisParts,
    HeldChunks,
    Recalled,
    Want,
    WantChunk,
    WantContacts,
    WantDelta,
    WantDeltaLog,
    WantDescription,
    WantEpochs,
    WantFile,
    WantGenesis,
    WantHoldings,
    make_fetch,
    parse_contacts,
    parse_description,
    parse_genesis_header,
    parse_holdings,
    parse_recalled,
)
from shoal.proto.mesh_pb2 import Chunk, FetchRequest, RecallRequest

if TYPE_CHECKING:
    from shoal.proto.mesh_pb2_grpc import MeshAsyncStub

    # The type for other modules, which need no generated code.
    Stub = MeshAsyncStub

# The time for a short reply. A piece of data also gets the time that it takes on a slow link.
STALL_TIMEOUT_S = 10.0
# A file that does not exist yet may be awaited this long.
FILE_WAIT_S = 20.0
# The invitation of a joining node or a follower, sent with each request to a join port.
INVITATION_METADATA = "shoal-invitation-bin"
# Sent with a member's contacts: the height of the best checkpoint.
BEST_METADATA = "shoal-best-height"


class FetchFailed(Exception):
    """The holder did not deliver; the message has the reason."""


class NotHeld(FetchFailed):
    """The holder does not have the data."""


class NotInvited(FetchFailed):
    """The holder refuses the caller's invitation; `reason` is its reason code."""

    @property
    def reason(self) -> str:
        return str(self).partition(": ")[2]


class _Interrupted(FetchFailed):
    """The connection has failed."""


_KINDS = {
    grpc.StatusCode.UNAVAILABLE: _Interrupted,
    grpc.StatusCode.NOT_FOUND: NotHeld,
    grpc.StatusCode.PERMISSION_DENIED: NotInvited,
}


def invited_stub(channel: grpc.aio.Channel, invitation: bytes) -> MeshAsyncStub:
    """Return a client of a join port that presents an invitation with each download."""
    stub: Any = strict_stub(channel)
    stub.Fetch = partial(stub.Fetch, metadata=((INVITATION_METADATA, invitation),))
    return cast("MeshAsyncStub", stub)


async def _next(stream: AsyncIterator[Chunk], stall_s: float = STALL_TIMEOUT_S) -> Chunk | None:
    try:
        async with asyncio.timeout(stall_s):
            chunk = await anext(stream, None)
            return None if chunk is None else sound(chunk)
    except TimeoutError:
        raise FetchFailed(f"no data arrived for {stall_s:.0f} s") from None
    except grpc.aio.AioRpcError as error:
        kind = _KINDS.get(error.code(), FetchFailed)
        raise kind(f"{error.code().name}: {error.details()}") from None
    except asyncio.CancelledError:
        raise_if_cancelled()
        raise FetchFailed("this node closed the connection") from None


async def _pieces(
    stream: AsyncIterator[Chunk], limit_bytes: int, piece_bytes: int, wait_s: float
) -> AsyncGenerator[tuple[bytes, int]]:
    """Yield each piece, and how many bytes are known to follow it."""
    while (chunk := await _next(stream, wait_s + longest_s(piece_bytes))) is not None:
        # Each access to the field copies it.
        data = chunk.data
        if len(data) > limit_bytes:
            raise PeerError("oversized", "the reply is larger than expected")
        if not data:
            raise FetchFailed("the peer sent a piece without data")
        limit_bytes -= len(data)
        piece_bytes = max(piece_bytes, piece_within_limits(2 * len(data)))
        yield data, min(chunk.left, limit_bytes)


async def _download(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    want: Want,
    *,
    limit_bytes: int,
    pace: Pace | None = None,
    offset: int = 0,
    wait_s: float = STALL_TIMEOUT_S,
    wait_for_ready: bool = False,
) -> AsyncGenerator[tuple[bytes, int]]:
    """Yield the pieces from `offset` on, like `_pieces`, in as many calls as it takes.

    wait_s: how long the holder may need before it can send a piece.
    """
    loop, pace = asyncio.get_running_loop(), pace or Pace()
    while True:
        began_at, start = loop.time(), offset
        request = make_fetch(mesh_id, want)
        request.piece_bytes, request.offset = pace.piece_bytes, offset
        try:
            with _calling(stub, request, wait_for_ready=wait_for_ready) as call:
                pieces = _pieces(aiter(call), limit_bytes - offset, request.piece_bytes, wait_s)
                async with aclosing(pieces):
                    async for data, left in pieces:
                        offset += len(data)
                        yield data, left
        except _Interrupted:
            if offset == start:
                raise
            # If the holder itself is gone, the next call must fail at once.
            wait_for_ready = False
        else:
            pace.received(offset - start, loop.time() - began_at)
            return


async def _collect(
    pieces: AsyncGenerator[tuple[bytes, int]],
    *,
    on_data: OnData | None = None,
    write: Callable[[bytes], object] | None = None,
    kept_bytes: int = 0,
) -> bytes:
    """Return a stream's data. More than `kept_bytes` go to `write` instead, on a thread."""
    # Unlike joining the pieces, this never holds the data twice.
    kept, total = BytesIO(), 0
    async with aclosing(pieces):
        async for data, left in pieces:
            if write is not None and total + len(data) > kept_bytes:
                await asyncio.to_thread(write, kept.getvalue() + data)
                kept = BytesIO()
            elif total:
                kept.write(data)
            else:
                # This does not copy a first piece, which is often the only one.
                kept = BytesIO(data)
                kept.seek(len(data))
            total += len(data)
            if on_data is not None:
                on_data(total, left)
    return kept.getvalue()


async def fetch_delta(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    reference: Reference,
    *,
    limit_bytes: int,
    pace: Pace | None = None,
    on_data: OnData | None = None,
    write: Callable[[bytes], object] | None = None,
    kept_bytes: int = 0,
) -> bytes:
    """Return a delta's blob from another member; raises FetchFailed or PeerError.

    pace: of the route to that member. write: takes the data instead, as it arrives, if there are
    more than `kept_bytes`.
    """
    # Deltas come from neighbours with a live link, so waiting for a connection is worthwhile.
    pieces = _download(
        stub, mesh_id, WantDelta(reference), limit_bytes=limit_bytes, pace=pace, wait_for_ready=True
    )
    return await _collect(pieces, on_data=on_data, write=write, kept_bytes=kept_bytes)


async def fetch_description(stub: MeshAsyncStub, mesh_id: bytes, height: int) -> Description:
    """Return a peer's description of its checkpoint of `height` (0: its newest), unchecked.

    Raises NotHeld, FetchFailed, and PeerError for an invalid description.
    """
    with _call(stub, mesh_id, WantDescription(height)) as call:
        stream = aiter(call)
        described, epochs_bytes = parse_description(await _first(stream))
        if height not in (0, described.height):
            raise PeerError(
                "malformed-message", "the peer described a checkpoint other than the requested one"
            )
        epochs = await _collect(_pieces(stream, epochs_bytes, epochs_bytes, STALL_TIMEOUT_S))
        if len(epochs) != epochs_bytes:
            raise FetchFailed("the peer's chain of validator epochs is incomplete")
        return replace(described, epochs=epochs)


async def fetch_chunk(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    height: int,
    address: bytes,
    *,
    size: int,
    pace: Pace | None = None,
    on_data: OnData | None = None,
) -> bytes:
    """Return a chunk from a peer, checked only for its size.

    Raises NotHeld, FetchFailed, PeerError("chunk-size") if the reply is too short, and
    PeerError("oversized") before accepting more than `size` bytes.
    """
    pieces = _download(stub, mesh_id, WantChunk(height, address), limit_bytes=size, pace=pace)
    data = await _collect(pieces, on_data=on_data)
    if len(data) != size:
        raise PeerError("chunk-size", f"the chunk has only {len(data)} of {size} bytes")
    return data


async def fetch_holdings(
    stub: MeshAsyncStub, mesh_id: bytes, height: int, addresses: Sequence[bytes]
) -> HeldChunks:
    """Return which of the chunks `addresses` of a height a peer claims to hold.

    Raises NotHeld if it does not know that height, FetchFailed, PeerError.
    """
    with _call(stub, mesh_id, WantHoldings(height)) as call:
        return parse_holdings(await _first(aiter(call)), addresses)


async def fetch_contacts(stub: MeshAsyncStub, mesh_id: bytes) -> tuple[Contact, ...]:
    """Return the members that a peer claims to have links to; raises FetchFailed, PeerError."""
    with _call(stub, mesh_id, WantContacts()) as call:
        return parse_contacts(await _first(aiter(call)))


async def fetch_best(stub: MeshAsyncStub, mesh_id: bytes) -> int:
    """Return the height that a member calls the best, 0 if it knows none; raises FetchFailed."""
    with _call(stub, mesh_id, WantContacts()) as call:
        stream = aiter(call)
        while await _next(stream) is not None:
            pass
        metadata = dict(await call.trailing_metadata() or ())
    best = str(metadata.get(BEST_METADATA, ""))
    return int(best) if best.isascii() and best.isdigit() and len(best) < 20 else 0


async def recall(stub: MeshAsyncStub, timeout_s: float) -> Recalled | None:
    """Return what a member holds that this node's key has signed; None if it does not answer.

    Raises PeerError for a malformed answer.
    """
    try:
        return parse_recalled(await stub.Recall(RecallRequest(), timeout=timeout_s))
    except grpc.aio.AioRpcError:
        return None


async def fetch_epochs(stub: MeshAsyncStub, mesh_id: bytes) -> bytes:
    """Return a peer's chain of epochs, unchecked.

    Raises FetchFailed, and PeerError("oversized") before accepting more than 4 MiB.
    """
    return await _collect(_download(stub, mesh_id, WantEpochs(), limit_bytes=EPOCHS_BYTES_MAX))


async def fetch_delta_log(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    height: int,
    write: Callable[[bytes], object],
    *,
    limit_bytes: int,
) -> int:
    """Pass the data of a height's delta log to `write` as it arrives; returns its size.

    The data is unchecked. Raises NotHeld, FetchFailed, and PeerError("oversized").
    """
    totals = [0]
    pieces = _download(stub, mesh_id, WantDeltaLog(height), limit_bytes=limit_bytes)
    await _collect(pieces, on_data=lambda total, _: totals.append(total), write=write)
    return totals[-1]


async def download_file(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    want: WantFile,
    take: Callable[[bytes], object],
    *,
    limit_bytes: int,
    offset: int = 0,
) -> None:
    """Pass the pieces of a file to `take`, on the loop; raises FetchFailed, PeerError."""
    pieces = _download(
        stub, mesh_id, want, limit_bytes=limit_bytes, offset=offset, wait_s=2 * FILE_WAIT_S
    )
    async with aclosing(pieces):
        async for data, _ in pieces:
            take(data)


def _call(
    stub: MeshAsyncStub, mesh_id: bytes, want: Want, **how: Any
) -> AbstractContextManager[grpc.aio.UnaryStreamCall[FetchRequest, Chunk]]:
    return _calling(stub, make_fetch(mesh_id, want), **how)


@contextmanager
def _calling(
    stub: MeshAsyncStub, request: FetchRequest, **how: Any
) -> Iterator[grpc.aio.UnaryStreamCall[FetchRequest, Chunk]]:
    """By default, fail at once if the peer is not connected, since other holders can be asked."""
    try:
        call = stub.Fetch(request, **how)
    except grpc.aio.UsageError:
        # The link's channel is closed when the peer disconnects, also between two calls.
        raise FetchFailed("the connection has been closed") from None
    try:
        yield call
    finally:
        call.cancel()


async def fetch_genesis(stub: MeshAsyncStub) -> GenesisParts:
    """Return a peer's genesis, unchecked; raises FetchFailed, PeerError."""
    with _call(stub, b"", WantGenesis(), wait_for_ready=True) as call:
        stream = aiter(call)
        # The peer sends empty messages while it is hashing the initial weights.
        while not (first := await _first(stream)).ByteSize():
            pass
        return parse_genesis_header(first)


async def _first(stream: AsyncIterator[Chunk]) -> Chunk:
    first = await _next(stream)
    if first is None:
        raise FetchFailed("the peer sent an empty reply")
    return first
