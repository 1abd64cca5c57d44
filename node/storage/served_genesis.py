"""The genesis as served to joining nodes: its document, and its files in chunks.

The tokenizer and the first anchor are split into chunks named by their hashes, so that a joining
node can fetch them from several members at once (membership/fetch_genesis.py). They are hashed when
somebody first asks for them. The anchor stays on disk, and a node keeps its tokenizer in memory
anyway.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from shoal.compression.blob import Blob, pieces_of
from shoal.gossip.chunks.chunks import chunk_address
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.node.common.counters import Meters
from shoal.node.common.threads import aside
from shoal.node.network.transfer_messages import FilePieces, GenesisParts
from shoal.node.settings.access import is_public
from shoal.node.storage.frame_files import lazy_file
from shoal.node.storage.genesis import CLOSED_DOCUMENT, Genesis


class ServedGenesis:
    """Checkpoint 0 for joining nodes."""

    def __init__(
        self, genesis: Genesis, tokenizer: Mapping[str, bytes], *, anchor: Path, meters: Meters
    ) -> None:
        """anchor: the file of the first anchor."""
        self.anchor = anchor
        self.for_strangers = (
            None if is_public(genesis.access) else GenesisParts(CLOSED_DOCUMENT, FilePieces(), {})
        )
        self._document, self._tokenizer, self._meters = genesis.document, tokenizer, meters
        self._places: dict[bytes, tuple[Blob, int]] = {}
        self._listing: asyncio.Future[GenesisParts] | None = None
        self._written_ns = 0

    def listing(self) -> asyncio.Future[GenesisParts]:
        """Return the document and the lists of chunks; all callers share the future."""
        # An operator may replace a lost or damaged anchor while the node runs.
        written_ns = 0
        with suppress(OSError):
            written_ns = self.anchor.stat().st_ctime_ns
        if self._listing is None or written_ns != self._written_ns:
            self._listing = asyncio.ensure_future(aside(self._list, None))
            self._written_ns = written_ns
        return self._listing

    async def chunk(self, address: bytes) -> bytes | None:
        """Return a chunk, or None if there is no such chunk."""
        await asyncio.shield(self.listing())
        if address not in self._places:
            return None
        self._meters.pieces["served"] += 1
        file, start = self._places[address]
        return await asyncio.to_thread(lambda: bytes(file[start : start + CHUNK_BYTES]))

    def _list(self) -> GenesisParts:
        # A follower needs only the tokenizer.
        anchor = FilePieces()
        with suppress(OSError):
            anchor = self._split(lazy_file(self.anchor))
        tokenizer = {name: self._split(data) for name, data in self._tokenizer.items()}
        return GenesisParts(self._document, anchor, tokenizer)

    def _split(self, file: Blob) -> FilePieces:
        addresses = tuple(map(chunk_address, pieces_of(file, CHUNK_BYTES)))
        self._places.update((each, (file, CHUNK_BYTES * at)) for at, each in enumerate(addresses))
        return FilePieces(len(file), addresses)
