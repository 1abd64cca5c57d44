"""Bulk transfers of deltas, chunks, the genesis and job files: streams with a size limit.

The receiver fixes the maximum size before the first byte, and cancels on more. Nothing is trusted
here: the caller checks the data by its hash or certificate.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, Any, cast

import grpc

from shoal.compression.blob import Blob, pieces_of
from shoal.node.common.cancellation import raise_if_cancelled
from shoal.node.common.errors import PeerError
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.network.link_messages import Reference
from shoal.node.network.message_screen import sound
from shoal.node.network.transfer_messages import (
    DATA_BYTES_MAX,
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
    WantGenesis,
    WantHoldings,
    WantJobFile,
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

# A transfer fails after this long without progress; a slow one does not. Deltas come from
# neighbours with a live link, so waiting for a channel to connect is worthwhile.
STALL_TIMEOUT_S = 10.0
# A job's file may be awaited this long, and each of its pieces may take as long again.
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


_KINDS = {
    grpc.StatusCode.NOT_FOUND: NotHeld,
    grpc.StatusCode.PERMISSION_DENIED: NotInvited,
}


def invited_stub(channel: grpc.aio.Channel, invitation: bytes) -> MeshAsyncStub:
    """Return a client of a join port that presents an invitation with each download."""
    stub: Any = strict_stub(channel)
    stub.Fetch = partial(stub.Fetch, metadata=((INVITATION_METADATA, invitation),))
    return cast("MeshAsyncStub", stub)


def chunks(data: Blob) -> Iterator[Chunk]:
    """Split `data` into chunks for sending."""
    return (Chunk(data=piece) for piece in pieces_of(data, DATA_BYTES_MAX))


async def _next(
    stream: AsyncIterator[Chunk], stall_s: float | None = STALL_TIMEOUT_S
) -> Chunk | None:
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
    stream: AsyncIterator[Chunk], limit_bytes: int, stall_s: float | None
) -> AsyncIterator[bytes]:
    total = 0
    while (chunk := await _next(stream, stall_s)) is not None:
        total += len(chunk.data)
        if total > limit_bytes:
            raise PeerError(
                "oversized", f"the reply is larger than the expected {limit_bytes} bytes"
            )
        yield chunk.data


async def _collect(
    stream: AsyncIterator[Chunk],
    *,
    limit_bytes: int,
    stall_s: float | None = STALL_TIMEOUT_S,
    on_data: Callable[[int], object] | None = None,
    write: Callable[[bytes], object] | None = None,
    kept_bytes: int = 0,
) -> bytes:
    """Return a stream's data. More than `kept_bytes` go to `write` instead, on a thread."""
    # Unlike joining the pieces, this never holds the data twice.
    kept, total = BytesIO(), 0
    async for data in _pieces(stream, limit_bytes, stall_s):
        total += len(data)
        if write is None or total <= kept_bytes:
            kept.write(data)
        else:
            await asyncio.to_thread(write, kept.getvalue() + data)
            kept = BytesIO()
        if on_data is not None:
            on_data(total)
    return kept.getvalue()


async def fetch_delta(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    reference: Reference,
    *,
    limit_bytes: int,
    on_data: Callable[[int], object] | None = None,
    write: Callable[[bytes], object] | None = None,
    kept_bytes: int = 0,
) -> bytes:
    """Return a delta's blob from another member; raises FetchFailed or PeerError.

    on_data: called with the number of bytes so far. write: takes the data instead, as it arrives,
    if there are more than `kept_bytes`.
    """
    with _call(stub, mesh_id, WantDelta(reference), wait_for_ready=True) as call:
        return await _collect(
            aiter(call),
            limit_bytes=limit_bytes,
            on_data=on_data,
            write=write,
            kept_bytes=kept_bytes,
        )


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
        epochs = await _collect(stream, limit_bytes=epochs_bytes)
        if len(epochs) != epochs_bytes:
            raise FetchFailed("the peer's chain of validator epochs is incomplete")
        return replace(described, epochs=epochs)


async def fetch_chunk(
    stub: MeshAsyncStub, mesh_id: bytes, height: int, address: bytes, *, size: int
) -> bytes:
    """Return a chunk from a peer, checked only for its size.

    Has no timeout: the caller, who may ask several holders, decides when to stop waiting.
    Raises NotHeld, FetchFailed, PeerError("chunk-size") if the reply is too short, and
    PeerError("oversized") before accepting more than `size` bytes.
    """
    with _call(stub, mesh_id, WantChunk(height, address)) as call:
        data = await _collect(aiter(call), limit_bytes=size, stall_s=None)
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
    with _call(stub, mesh_id, WantEpochs()) as call:
        return await _collect(aiter(call), limit_bytes=EPOCHS_BYTES_MAX)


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
    with _call(stub, mesh_id, WantDeltaLog(height)) as call:
        await _collect(aiter(call), limit_bytes=limit_bytes, on_data=totals.append, write=write)
        return totals[-1]


async def fetch_job_file(
    stub: MeshAsyncStub,
    mesh_id: bytes,
    want: WantJobFile,
    take: Callable[[bytes], object],
    *,
    limit_bytes: int,
) -> None:
    """Pass the pieces of a job's file to `take`, on the loop; raises FetchFailed, PeerError."""
    with _call(stub, mesh_id, want) as call:
        async for data in _pieces(aiter(call), limit_bytes, 2 * FILE_WAIT_S):
            take(data)


@contextmanager
def _call(
    stub: MeshAsyncStub, mesh_id: bytes, want: Want, **how: Any
) -> Iterator[grpc.aio.UnaryStreamCall[FetchRequest, Chunk]]:
    """By default, fail at once if the peer is not connected, since other holders can be asked."""
    try:
        call = stub.Fetch(make_fetch(mesh_id, want), **how)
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
