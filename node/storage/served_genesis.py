"""The genesis as served to joining nodes: in one message, or with the tokenizer in chunks.

A vocabulary of 250,000 tokens exceeds the largest message. Its file is then split like an anchor,
into chunks named by their hashes, so that a joining node can fetch them from several members at
once (membership/fetch_genesis.py). Chunks are views of the tokenizer that a node keeps in memory
anyway.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from shoal.compression.blob import Blob
from shoal.gossip.chunks.chunks import chunk_address, split
from shoal.node.common.counters import Meters
from shoal.node.network.transfer_messages import FilePieces, GenesisParts, HeldChunks
from shoal.node.settings.access import is_public
from shoal.node.storage.frame_files import lazy_file
from shoal.node.storage.genesis import CLOSED_DOCUMENT, Genesis


class ServedGenesis:
    """Checkpoint 0 for joining nodes."""

    def __init__(
        self, genesis: Genesis, tokenizer: Mapping[str, bytes], *, anchor: Path, meters: Meters
    ) -> None:
        """anchor: the file of the first anchor, which is streamed from disk."""
        self.anchor = anchor
        self.for_strangers = (
            None if is_public(genesis.access) else GenesisParts(CLOSED_DOCUMENT, 0, {})
        )
        self._meters = meters
        self._chunks: dict[bytes, memoryview] = {}
        pieces = {}
        for name, data in tokenizer.items():
            chunks = [(chunk_address(chunk), chunk) for chunk in split(data)]
            self._chunks.update(chunks)
            pieces[name] = FilePieces(len(data), tuple(address for address, _ in chunks))
        document, anchor_bytes = genesis.document, 4 * genesis.schema.layout.total
        whole = GenesisParts(document, anchor_bytes, dict(tokenizer))
        self.in_pieces = GenesisParts(document, anchor_bytes, {}, pieces)
        self.parts = whole if whole.fits else self.in_pieces

    async def open_anchor(self) -> Blob | None:
        """Return the first anchor, or None if its file is missing."""
        with suppress(FileNotFoundError):
            return await asyncio.to_thread(lazy_file, self.anchor)
        return None

    def chunk(self, address: bytes) -> bytes | None:
        """Return a chunk of the tokenizer, or None if there is no such chunk."""
        found = self._chunks.get(address)
        if found is None:
            return None
        self._meters.pieces["served"] += 1
        return bytes(found)

    def held(self) -> tuple[HeldChunks, tuple[bytes, ...]]:
        """Return the set of available chunks, which is all of them, and their addresses."""
        return HeldChunks(frozenset(self._chunks), delta_log=False), self.in_pieces.addresses
