"""Fetch the genesis from one member, and a large tokenizer from several.

The mesh ID authenticates the genesis document, which authenticates everything else. A tokenizer
that fits into one message comes with the document. For a larger one the sender lists its chunks,
which are fetched from all members that have them (replication/fetch.py) and checked against the
document once assembled. Chunks are kept when a join is interrupted, and are not fetched again.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from shoal.gossip.chunks.chunks import chunk_size
from shoal.node.common.counters import Meters
from shoal.node.common.errors import UserError
from shoal.node.network import transfers
from shoal.node.network.transfer_messages import FilePieces, GenesisParts
from shoal.node.replication.chunk_store import ChunkDirectory, part_path
from shoal.node.replication.fetch import ChunkFetch
from shoal.node.replication.fetch_plan import FetchSettings
from shoal.node.storage.genesis import Genesis, parse_document

if TYPE_CHECKING:
    from shoal.node.network.transfers import Stub
    from shoal.node.replication.fetch import Holders

log = structlog.get_logger()

GENESIS = 0


async def fetch_genesis(
    stub: "Stub", pinned: bytes, accept: Callable[[Genesis], None], *, with_anchor: bool
) -> tuple[Genesis, GenesisParts, bytes | None]:
    """Return the genesis of the mesh `pinned`, its tokenizer or chunk list, and its anchor.

    The anchor is None unless `with_anchor` is set. `accept` may reject the mesh before the anchor
    arrives, and must be quick. Raises UserError for another mesh, PeerError and FetchFailed.
    """
    parsed: list[Genesis] = []

    def check(parts: GenesisParts) -> int:
        genesis = parse_document(parts.document)
        if genesis.mesh_id != pinned:
            raise UserError(
                f"wrong mesh: that node belongs to mesh {genesis.mesh_id.hex()}, but the "
                f"invitation is for {pinned.hex()}; check the address and the invitation"
            )
        accept(genesis)
        if not parts.pieces:
            genesis.check_tokenizer(parts.files)
        parsed.append(genesis)
        return 4 * genesis.schema.layout.total

    parts, anchor = await transfers.fetch_genesis(stub, check, with_anchor=with_anchor)
    genesis = parsed[0]
    if anchor is not None:
        genesis.read_anchor(anchor)
    return genesis, parts, anchor


async def fetch_tokenizer(
    genesis: Genesis, parts: GenesisParts, holders: "Holders", directory: Path
) -> dict[str, bytes]:
    """Return the verified tokenizer files, fetching missing chunks from `holders`.

    `directory` is the checkpoints directory. Raises FetchFailed if no member has a chunk, and
    PeerError if the chunks do not match the document.
    """
    if not parts.pieces:
        return parts.files
    store = ChunkDirectory(part_path(directory, GENESIS), GENESIS, 0)
    sizes = {
        address: chunk_size(file.size, index)
        for file in parts.pieces.values()
        for index, address in enumerate(file.addresses)
    }
    present = await asyncio.to_thread(store.verified, sizes)
    log.info("tokenizer.fetching", chunks=len(sizes), here=len(present), holders=len(holders))
    await ChunkFetch(
        mesh_id=genesis.mesh_id,
        height=GENESIS,
        manifest=parts.addresses,
        sizes={each: sizes[each] for each in parts.addresses if each not in present},
        holders=holders,
        keep=store.write,
        meters=Meters(),
        settings=FetchSettings(),
    ).run()
    files = await asyncio.to_thread(_assemble, store, parts.pieces)
    genesis.check_tokenizer({**parts.files, **files})
    return {**parts.files, **files}


def _assemble(store: ChunkDirectory, files: dict[str, FilePieces]) -> dict[str, bytes]:
    return {
        name: b"".join(store.read(address) or b"" for address in file.addresses)
        for name, file in files.items()
    }
