"""Nodes that serve one made-up checkpoint over real gRPC, well or badly, for tests of a fetch."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import torch

from shoal.compression.blob import Blob
from shoal.consensus.ledger.epochs import join_links
from shoal.gossip.chunks.chunks import chunk_address, root_of_chunks, split
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.gossip.delta import make_delta
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.common.free_ports import free_ports
from shoal.node.network.server import Server
from shoal.node.network.server_backend import Backend, Serving
from shoal.node.network.transfer_messages import Description, HeldChunks, Recalled
from shoal.node.replication.chunk_store import ChunkDirectory
from shoal.node.storage.checkpoints import as_list
from shoal.proto.mesh_pb2_grpc import MeshStub
from tests.support.fakes import StandIn
from tests.support.tls import CLIENT, HOLDER, channel_to, make_links

MESH_ID = b"m" * 32
HEIGHT = 7
_COUNTS = {"sequence": 1, "height": 0, "steps": 1, "tokens": 1}
_DELTA = make_delta(
    b"x" * 9000, mesh_id=MESH_ID, sender=MESH_ID, **_COUNTS, sign=lambda _: bytes(64)
)
DELTAS = as_list([_DELTA.to_bytes()])[:]


class MadeUpCheckpoint:
    """Arbitrary bytes as an anchor; `certify` stands in for its certificate."""

    def __init__(self, chunks: int = 12, *, height: int = HEIGHT, seed: int = 0) -> None:
        # The last chunk is short and of an odd number of leaves.
        size = (chunks - 1) * CHUNK_BYTES + 3 * 65536 + 20
        generator = torch.Generator().manual_seed(seed)
        values = torch.randint(0, 256, (size,), generator=generator, dtype=torch.uint8)
        self.data = values.numpy().tobytes()
        self.schema = ModelSchema((TensorSchema("weight", (size // 4,), 24),))
        self.addresses = tuple(map(chunk_address, split(self.data)))
        self.root = root_of_chunks(self.schema, self.addresses)
        self.height = height
        self.description = Description(
            height, b"operation", b"certificate", b"settled", size, self.addresses, b"epochs" * 1000
        )

    def certify(self, described: Description) -> None:
        if root_of_chunks(self.schema, described.addresses) != self.root:
            raise PeerError("checkpoint-root", "the chunk hashes do not match the root")

    def write(self, path: Path) -> ChunkDirectory:
        """Put all of it on the disk in pieces."""
        pieces = ChunkDirectory(path, self.height, len(self.data))
        pieces.describe(self.description)
        for address, chunk in zip(self.addresses, split(self.data), strict=True):
            pieces.write(address, bytes(chunk))
        return pieces


class Holder(StandIn, real=(Backend, Serving), controls=("start", "stop")):
    """One node that serves the checkpoint."""

    def __init__(self, checkpoint: MadeUpCheckpoint, *, has: Iterable[int] | None = None) -> None:
        """has: the chunks that it has, by number; None for all."""
        self.mesh_id = MESH_ID
        self.holdings = self
        self.checkpoint = checkpoint
        count = len(checkpoint.addresses)
        self.chunks = dict(zip(checkpoint.addresses, split(checkpoint.data), strict=True))
        self.has = {checkpoint.addresses[each] for each in (range(count) if has is None else has)}
        self.served: Counter[bytes] = Counter()
        self.meters = Meters()
        self.address = ""
        self._server: Server
        self.links = make_links(HOLDER, {CLIENT.node_id}, mesh_id=MESH_ID, meters=self.meters)

    async def start(self) -> None:
        self._server = Server(self, self.links, self.meters)
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        await self._server.start(self.address)

    async def stop(self) -> None:
        await self._server.stop()

    async def describe(self, height: int) -> Description | None:
        return self.checkpoint.description if height in (0, self.checkpoint.height) else None

    async def held(self, height: int) -> tuple[HeldChunks, tuple[bytes, ...]] | None:
        if height != self.checkpoint.height:
            return None
        return HeldChunks(frozenset(self.has), False), self.checkpoint.addresses

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        if height != self.checkpoint.height or address not in self.has:
            return None
        self.served[address] += 1
        return bytes(self.chunks[address])

    async def delta_log(self, height: int) -> Blob | None:
        del height
        return None

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> None:
        del member, sequence, delta_id

    @property
    def genesis(self) -> Any:
        raise AssertionError("this test holder serves no genesis")

    best_height = 0

    def contacts(self) -> Any:
        raise AssertionError("this test holder serves no contacts")

    def epochs(self) -> bytes:
        return join_links(())

    async def submit(self, operation: bytes) -> str:
        del operation
        return "no"

    def status(self) -> Any:
        raise AssertionError("this test holder serves no status")

    status_for_others = brief_status = status

    async def recall(self, member: bytes) -> Recalled:
        del member
        return Recalled()

    def download_refusal(self, invitation: bytes, *, with_deltas: bool) -> str:
        del invitation, with_deltas
        return ""

    def address_of(self, member: bytes) -> str:
        del member
        return ""

    def explain(self, number: int) -> Any:
        raise AssertionError("this test holder serves no explanations")


class CorruptingHolder(Holder):
    """Flips a bit of everything that it sends."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        data = bytearray(await super().chunk(height, address) or b"")
        data[len(data) // 2] ^= 1
        return bytes(data)


class Flooder(Holder):
    """Sends twice as much as is due."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        return 2 * (await super().chunk(height, address) or b"")


class Miser(Holder):
    """Sends less than is due: of some chunks nothing, of others all but the last byte."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        data = await super().chunk(height, address)
        return data and (data[:-1] if address[0] % 2 else b"")


class Mortal(Holder):
    """Serves some chunks and then disappears without notice."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        if self.served.total() >= 3:
            self._dying = asyncio.create_task(self._server._members.stop(grace=None))
            await asyncio.sleep(60)
        return await super().chunk(height, address)


class Sleeper(Holder):
    """Takes requests and never answers."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        await super().chunk(height, address)
        await asyncio.sleep(3600)
        return None


class Careful(Holder):
    """Takes its time over each chunk, so that a fetch can be cut off in the middle."""

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        await asyncio.sleep(0.1)
        return await super().chunk(height, address)


@asynccontextmanager
async def serving(*holders: Holder) -> AsyncIterator[dict[str, Any]]:
    """Start them; gives a client for each, by the name of its kind and its number."""
    async with AsyncExitStack() as stack:
        stubs: dict[str, Any] = {}
        for number, holder in enumerate(holders):
            await holder.start()
            stack.push_async_callback(holder.stop)
            channel = channel_to(holder.address, HOLDER.node_id)
            stack.push_async_callback(channel.close)
            stubs[f"{type(holder).__name__.lower()}{number}"] = MeshStub(channel)
        yield stubs
