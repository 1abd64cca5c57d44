"""A checkpoint in pieces on disk: some or all of its chunks, each in a file named by its address.

    operation.bin, certificate.bin, settled.bin, epochs.bin   its description, with proof
    manifest.bin                                              the addresses of its chunks, in order
    chunks/<address in hexadecimal>                           up to 1 MiB each
    deltas.bin                                                the deltas of its cut

A file gets its final name once it is completely on disk, so a killed process leaves only complete
pieces. Everything here blocks: call it from a thread.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path

from shoal.compression.blob import Blob
from shoal.consensus.errors import ConsensusError
from shoal.gossip.chunks.chunks import (
    ADDRESS_BYTES,
    chunk_address,
    chunk_count,
    chunk_size,
)
from shoal.gossip.chunks.tree import CHUNK_BYTES
from shoal.gossip.errors import GossipError
from shoal.gossip.manifest import HEADER
from shoal.node.common.atomic_files import TEMPORARY, write_durably
from shoal.node.common.errors import PeerError
from shoal.node.network.transfer_messages import Description
from shoal.node.storage.checkpoints import whole_deltas
from shoal.node.storage.genesis import parse_document
from shoal.node.storage.weight_files import StoredAnchor

# Raises PeerError, GossipError or ConsensusError for a description that proves nothing.
Certify = Callable[[Description], object]
_PARTS = ("operation", "certificate", "settled")
_genesis = lru_cache(maxsize=1)(parse_document)
_ADDRESS = re.compile(r"[0-9a-f]{64}")


def _read_parts(path: Path) -> tuple[bytes, bytes, bytes]:
    operation, certificate, settled = ((path / f"{name}.bin").read_bytes() for name in _PARTS)
    return operation, certificate, settled


def sizes_of(described: Description) -> dict[bytes, int]:
    """The size of each chunk by address, in the order of the manifest."""
    return {
        address: chunk_size(described.anchor_bytes, index)
        for index, address in enumerate(described.addresses)
    }


def part_path(directory: Path, height: int) -> Path:
    """The directory of a partial fetch; height 0 is the genesis."""
    return directory / f".{height}.part"


def parts_in(directory: Path) -> dict[int, Path]:
    """The partial checkpoints, by height; excludes the genesis."""
    names = {each.name[1:].removesuffix(".part"): each for each in directory.glob(".*.part")}
    return {int(name): each for name, each in names.items() if name.isdecimal() and int(name)}


class ChunkDirectory:
    """The chunks of one height. Those of a complete checkpoint are read from its weights."""

    def __init__(self, path: Path, height: int, anchor_bytes: int) -> None:
        """anchor_bytes: size of an anchor of this mesh."""
        self.path = path
        self.height = height
        self._anchor_bytes = anchor_bytes
        self._chunks = path / "chunks"

    @property
    def delta_log(self) -> Path:
        """The path of the delta log, which may not exist."""
        return self.path / "deltas.bin"

    def describe(self, described: Description) -> None:
        """Write the description; the manifest comes last and marks it as complete."""
        self._chunks.mkdir(parents=True, exist_ok=True)
        for name in _PARTS:
            write_durably(self.path / f"{name}.bin", getattr(described, name))
        write_durably(self.path / "epochs.bin", described.epochs)
        write_durably(self.path / "manifest.bin", b"".join(described.addresses))

    def description(self) -> Description | None:
        """Return what `describe` wrote, None if it is missing or incomplete."""
        try:
            manifest = (self.path / "manifest.bin").read_bytes()
            operation, certificate, settled = _read_parts(self.path)
            epochs = (self.path / "epochs.bin").read_bytes()
        except FileNotFoundError:
            return None
        # A whole checkpoint's manifest has a header (gossip/manifest.py); the addresses end it.
        size = ADDRESS_BYTES * chunk_count(self._anchor_bytes)
        if len(manifest) not in (size, HEADER.size + size):
            return None
        starts = range(len(manifest) - size, len(manifest), ADDRESS_BYTES)
        addresses = tuple(manifest[at : at + ADDRESS_BYTES] for at in starts)
        return Description(
            self.height, operation, certificate, settled, self._anchor_bytes, addresses, epochs
        )

    def addresses(self) -> frozenset[bytes]:
        """Return the addresses of the chunks that are here."""
        try:
            names = [entry.name for entry in self._chunks.iterdir()]
        except FileNotFoundError:
            return frozenset(self._weights[1] if self._weights else ())
        return frozenset(bytes.fromhex(name) for name in names if _ADDRESS.fullmatch(name))

    def read(self, address: bytes) -> bytes | None:
        """Return a chunk, unchecked; None if it is not here."""
        with suppress(FileNotFoundError):
            if self._weights is None or address not in self._weights[1]:
                return (self._chunks / address.hex()).read_bytes()
            start = CHUNK_BYTES * self._weights[1][address]
            end = min(start + CHUNK_BYTES, self._anchor_bytes)
            return bytes(self._weights[0].read(start // 4, end // 4))
        return None

    @cached_property
    def _weights(self) -> tuple[StoredAnchor, dict[bytes, int]] | None:
        """The weights files of a complete checkpoint without chunks, and each address's number."""
        with suppress(OSError, GossipError, PeerError):
            if not self._chunks.is_dir() and (described := self.description()):
                schema = _genesis((self.path / "genesis.json").read_bytes()).schema
                numbers = {address: number for number, address in enumerate(described.addresses)}
                return StoredAnchor(self.path, schema), numbers
        return None

    def deltas(self) -> Blob | None:
        """Return the delta log; None if it is missing, or a length in it is wrong."""
        with suppress(OSError, GossipError):
            return whole_deltas(self.delta_log)
        return None

    def write(self, address: bytes, data: bytes) -> None:
        """Store a chunk whose address has been checked."""
        self._chunks.mkdir(parents=True, exist_ok=True)
        write_durably(self._chunks / address.hex(), data)

    def damaged(self, certify: Certify) -> list[Path]:
        """Return the damaged files, judged by the proof and their sizes.

        For a damaged description the manifest is returned, since deleting it removes the
        description.
        """
        manifest = self.path / "manifest.bin"
        described = self.description()
        try:
            if described is None:
                return [manifest] if manifest.exists() else []
            certify(described)
        except PeerError, GossipError, ConsensusError:
            return [manifest]
        sizes = sizes_of(described)
        chunks = (each for each in self._chunks.glob("*") if _ADDRESS.fullmatch(each.name))
        wrong = [it for it in chunks if it.stat().st_size != sizes.get(bytes.fromhex(it.name))]
        if self.delta_log.exists() and self.deltas() is None:
            wrong.append(self.delta_log)
        return wrong

    def verified(self, sizes: Mapping[bytes, int]) -> frozenset[bytes]:
        """Return which of the chunks `sizes` are here and intact; delete the others.

        Reads one chunk at a time, and none that is longer than expected.
        """
        sound = set()
        if self._chunks.is_dir():
            for leftover in self._chunks.glob(f"*{TEMPORARY}"):
                leftover.unlink()
        for address in self.addresses():
            path = self._chunks / address.hex()
            fits = path.stat().st_size == sizes.get(address)
            if fits and chunk_address(path.read_bytes()) == address:
                sound.add(address)
            else:
                path.unlink()
        return frozenset(sound)


def assemble(source: ChunkDirectory) -> tuple[Description, bytes]:
    """Return the description and the anchor of a checkpoint whose chunks are all here.

    Raises PeerError if some of them have been deleted.
    """
    described = source.description()
    if described is None:
        raise PeerError(
            "checkpoint-incomplete", "the checkpoint was deleted while it was being read"
        )
    chunks = [source.read(address) for address in described.addresses]
    if None in chunks:
        raise PeerError("checkpoint-incomplete", f"chunk {chunks.index(None)} is missing")
    return described, b"".join(chunk for chunk in chunks if chunk is not None)
