"""Fetch the genesis document from one member, and its files from several.

The mesh ID authenticates the document, which authenticates everything else. The sender lists the
chunks of the tokenizer and the initial weights, which are fetched from all members that have them
(replication/fetch.py). The list of the weights is checked against the document first, and the
tokenizer once it is assembled. Chunks are kept when a join is interrupted, and are not fetched
again.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from shoal.gossip.chunks.chunks import chunk_size, root_of_chunks
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError, UserError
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


async def fetch_genesis(stub: Stub, pinned: bytes) -> tuple[Genesis, GenesisParts]:
    """Return the genesis of the mesh `pinned`, and the lists of its chunks.

    Raises UserError for another mesh, PeerError and FetchFailed.
    """
    parts = await transfers.fetch_genesis(stub)
    genesis = parse_document(parts.document)
    if genesis.mesh_id != pinned:
        raise UserError(
            f"wrong mesh: that node belongs to mesh {genesis.mesh_id.hex()}, but the "
            f"invitation is for {pinned.hex()}; check the address and the invitation"
        )
    return genesis, parts


async def fetch_files(
    genesis: Genesis, parts: GenesisParts, holders: Holders, directory: Path, *, with_anchor: bool
) -> dict[str, bytes]:
    """Fetch the missing chunks from `holders`, and return the verified tokenizer files.

    The anchor stays in `directory`, the checkpoints directory, for `read_chunks`. Raises
    FetchFailed if no member has a chunk, and PeerError if the chunks do not match the document.
    """
    files = [*parts.tokenizer.values()]
    if with_anchor:
        _check_anchor(genesis, parts.anchor)
        files.append(parts.anchor)
    store = _store(directory)
    sizes = {
        address: chunk_size(file.size, index)
        for file in files
        for index, address in enumerate(file.addresses)
    }
    present = await asyncio.to_thread(store.verified, sizes)
    log.info("genesis.fetching", chunks=len(sizes), here=len(present), holders=len(holders))
    await ChunkFetch(
        mesh_id=genesis.mesh_id,
        height=GENESIS,
        manifest=parts.addresses,
        sizes={each: size for each, size in sizes.items() if each not in present},
        holders=holders,
        keep=store.write,
        meters=Meters(),
        settings=FetchSettings(),
    ).run()
    tokenizer = {
        name: await asyncio.to_thread(b"".join, read_chunks(directory, file))
        for name, file in parts.tokenizer.items()
    }
    genesis.check_tokenizer(tokenizer)
    return tokenizer


def read_chunks(directory: Path, file: FilePieces) -> Iterator[bytes]:
    """Yield a file that `fetch_files` has fetched, one chunk at a time; blocks."""
    store = _store(directory)
    for address in file.addresses:
        if (chunk := store.read(address)) is None:
            raise UserError(f"{store.path} was deleted during the download; try again")
        yield chunk


def _store(directory: Path) -> ChunkDirectory:
    return ChunkDirectory(part_path(directory, GENESIS), GENESIS, 0)


def _check_anchor(genesis: Genesis, anchor: FilePieces) -> None:
    if not anchor.size:
        raise transfers.NotHeld("that node does not have the initial weights")
    root = root_of_chunks(genesis.schema, anchor.addresses)
    if (anchor.size, root) != (4 * genesis.schema.layout.total, genesis.anchor_root):
        raise PeerError(
            "genesis-anchor", "the initial weights do not match the Merkle root in genesis.json"
        )
