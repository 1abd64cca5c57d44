"""Certified checkpoints on disk: `checkpoints/<height>/`, one directory each.

genesis.json       the document that names the mesh and its first validators
epochs.bin         a list: the chain of epochs up to the validators that signed this checkpoint
operation.bin      the operation that PBFT committed: cut, root, next conditions
certificate.bin    Q validators' commit signatures over it
settled.bin        which deltas are final, applied or expired, as of this height
manifest.bin       the addresses of the anchor's chunks (gossip/manifest.py)
deltas.bin         a list: the signed deltas of the cut, in its order; absent if some are missing
<delta id>.delta   a large delta, of which deltas.bin has only the header and the signature
model.safetensors, config.json, tokenizer files: opens with transformers' from_pretrained
adapter_model.safetensors, adapter_config.json: instead of model.safetensors if the mesh trains
                   adapters; opens with peft's from_pretrained, on their base
remainder.bin      what the weights lack of the anchor (weight_files.py)
checkpoint.json    the same facts in readable form; never trusted

A list is a count u32, then each item after its length u32, big-endian. `shoal verify`
(verify/verify.py) checks such a directory independently (docs/design/storage.md).

A file that has not changed is a hard link to that of the previous checkpoint, so it is written and
stored once. Earlier releases stored the anchor a second time, as chunks/<address>.

A directory gets its final name once all of its content is on disk. After reading it back, check it
against the certificate before using it.
"""

import hashlib
import json
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from shoal.compression.blob import Blob, LazyBytes, joined, pieces_of
from shoal.consensus.ledger.epochs import LINK_BYTES_MAX
from shoal.consensus.ledger.fields import u32
from shoal.consensus.ledger.records import OPERATION_BYTES_MAX
from shoal.gossip.anchor import Anchor
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, HEADER_BYTES, DeltaHeader
from shoal.gossip.errors import GossipError
from shoal.gossip.manifest import Manifest, chunk_sizes, manifest_bytes
from shoal.gossip.relay.settled import SETTLED_BYTES_MAX
from shoal.gossip.schema import PARAMETERS_MAX, ModelSchema
from shoal.node.common.atomic_files import sync, sync_directory
from shoal.node.common.errors import DamagedError
from shoal.node.network.transfer_messages import CERTIFICATE_BYTES_MAX
from shoal.node.storage.frame_files import FILE_BYTES_MIN, lazy_file, link_durably
from shoal.node.storage.weight_files import (
    FROZEN,
    REMAINDER,
    TRAINED,
    Content,
    StoredAnchor,
    weight_files,
)
from shoal.training.models.config import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MODEL_WEIGHTS
from shoal.training.weight_names import INDEX

# The files of a checkpoint directory besides those of the tokenizer, which may not use these names.
OWN_NAMES = frozenset(
    {
        "genesis.json",
        "epochs.bin",
        "operation.bin",
        "certificate.bin",
        "settled.bin",
        "manifest.bin",
        "chunks",
        "deltas.bin",
        REMAINDER,
        INDEX,
        TRAINED,
        FROZEN,
        MODEL_WEIGHTS,
        ADAPTER_WEIGHTS,
        ADAPTER_CONFIG,
        "config.json",
        "checkpoint.json",
    }
)
# A file's key, which is equal if the content is, and its inode, size and time of modification.
_Stamp = tuple[bytes, int, int, int]


@dataclass(frozen=True, slots=True)
class CheckpointFiles:
    """The files of a checkpoint; `links` is the chain from the genesis to its epoch."""

    height: int
    operation: bytes
    certificate: bytes
    settled: bytes
    anchor: bytes | bytearray | memoryview
    links: tuple[bytes, ...] = ()


def model_file(directory: Path) -> Path:
    """The weights in a checkpoint directory; `shards_of` has the files that this stands for."""
    adapters = directory / ADAPTER_WEIGHTS
    return adapters if adapters.exists() else directory / MODEL_WEIGHTS


def write_synced(path: Path, pieces: Iterable[bytes | memoryview]) -> None:
    """Write a file in place, so that its other names have the new content too."""
    with path.open("wb") as file:
        file.writelines(pieces)
        file.flush()
        sync(file.fileno())


def has_content(path: Path, pieces: Iterable[bytes | memoryview]) -> bool:
    """Whether a file consists of these pieces."""
    with suppress(OSError), path.open("rb") as file:
        return all(file.read(len(piece)) == bytes(piece) for piece in pieces) and not file.read(1)
    return False


def as_list(items: Sequence[Blob]) -> LazyBytes:
    """Return the content of a list file."""
    return joined([u32(len(items)), *(part for item in items for part in (u32(len(item)), item))])


def _delta_file(directory: Path, blob: Blob) -> Path:
    return directory / f"{hashlib.sha256(blob[:HEADER_BYTES]).hexdigest()}.delta"


def write_deltas(directory: Path, deltas: Sequence[Blob]) -> None:
    """Write deltas.bin, and link the deltas that have a file of their own."""
    items = [
        each[:BLOB_OVERHEAD_BYTES]
        if isinstance(each, LazyBytes) and link_durably(each, _delta_file(directory, each))
        else each
        for each in deltas
    ]
    write_synced(directory / "deltas.bin", pieces_of(as_list(items)))


def read_list(path: Path, item_bytes_max: int) -> Iterator[bytes]:
    """Yield the items of a list file; raises like `read_blobs`."""
    return (item[:] for item in read_blobs(path, item_bytes_max))


def read_blobs(path: Path, item_bytes_max: int, lazy_from: int = FILE_BYTES_MIN) -> Iterator[Blob]:
    """Yield the items of a list file. Those of `lazy_from` bytes or more are read on demand.

    Raises GossipError("bad-list") before reading an item that is too long or incomplete.
    """
    left = lazy_file(path)

    def take(size: int) -> LazyBytes:
        nonlocal left
        taken, left = (
            replace(left, size=size),
            LazyBytes(left.read, left.start + size, len(left) - size),
        )
        return taken

    def number() -> int:
        if len(left) < 4:
            raise GossipError("bad-list", f"{path.name} is truncated")
        return int.from_bytes(take(4)[:], "big")

    for _ in range(number()):
        size = number()
        if size > min(len(left), item_bytes_max):
            raise GossipError(
                "bad-list", f"{path.name} has an item with an invalid size of {size} bytes"
            )
        item = take(size)
        if size == BLOB_OVERHEAD_BYTES and (linked := _delta_file(path.parent, item)).is_file():
            item = lazy_file(linked)
        if len(item) > item_bytes_max:
            raise GossipError("bad-list", f"a delta that {path.name} links is too large")
        yield item if len(item) >= lazy_from else item[:]
    if left:
        raise GossipError("bad-list", f"{path.name} has {len(left)} extra bytes at its end")


def whole_deltas(path: Path) -> LazyBytes:
    """Return a deltas.bin that includes its linked deltas.

    Raises OSError, or GossipError if a length is wrong.
    """
    deltas = [*read_blobs(path, 1 << 32, lazy_from=0)]
    for each in deltas:
        header = DeltaHeader.from_bytes(each[:HEADER_BYTES])
        if len(each) != BLOB_OVERHEAD_BYTES + header.frame_bytes:
            raise GossipError("bad-list", f"{path.name} has an incomplete delta")
    return as_list(deltas)


def _read(path: Path, bytes_max: int) -> bytes:
    size = path.stat().st_size
    if size > bytes_max:
        raise GossipError("too-large", f"{path.name} has {size} bytes; the limit is {bytes_max}")
    return path.read_bytes()


def read_manifest(directory: Path) -> Manifest:
    """Return the manifest of a checkpoint directory; raises OSError or GossipError."""
    return Manifest.from_bytes(_read(directory / "manifest.bin", manifest_bytes(PARAMETERS_MAX)))


def read_integers(directory: Path, schema: ModelSchema) -> memoryview:
    """Return the anchor of a checkpoint directory, checked only for its size.

    Raises OSError or GossipError.
    """
    manifest = read_manifest(directory)
    if not (directory / "chunks").is_dir():
        return StoredAnchor(directory, schema).read(0, schema.layout.total)
    paths = [directory / "chunks" / address.hex() for address in manifest.addresses]
    # Check all sizes first: the manifest alone must not make us allocate memory.
    sizes = chunk_sizes(manifest.total)
    for path, size in zip(paths, sizes, strict=True):
        if path.stat().st_size != size:
            raise GossipError(
                "bad-chunk", f"chunk {path.name} does not have the expected size of {size} bytes"
            )
    # Not a bytearray: all other threads would wait until a large one has been cleared.
    data, start = np.empty(sum(sizes), dtype=np.uint8).data, 0
    for path, size in zip(paths, sizes, strict=True):
        with path.open("rb") as file:
            file.readinto(data[start : start + size])
        start += size
    return data


def read_checkpoint(directory: Path, height: int, schema: ModelSchema) -> CheckpointFiles:
    """Return the files of a checkpoint directory, checked only for their sizes.

    Raises DamagedError if some are missing or too long.
    """
    try:
        return CheckpointFiles(
            height=height,
            operation=_read(directory / "operation.bin", OPERATION_BYTES_MAX),
            certificate=_read(directory / "certificate.bin", CERTIFICATE_BYTES_MAX),
            settled=_read(directory / "settled.bin", SETTLED_BYTES_MAX),
            anchor=read_integers(directory, schema),
            links=tuple(read_list(directory / "epochs.bin", LINK_BYTES_MAX)),
        )
    except OSError as error:
        why = f"cannot be read ({error.strerror}: {error.filename})"
    except GossipError as error:
        why = f"is damaged ({error})"
    raise DamagedError(
        f"the checkpoint {directory} {why}; `shoal run` fetches it again from other members"
    )


class CheckpointStore:
    """The checkpoint directories of one node."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)
        # The checkpoint that was written last, and its files that the next one may share.
        self._last: tuple[Path, dict[str, _Stamp]] | None = None

    @property
    def directory(self) -> Path:
        """The directory that contains them."""
        return self._directory

    def path(self, height: int) -> Path:
        """The path of the checkpoint of `height`, which may not exist."""
        return self._directory / str(height)

    def heights(self) -> list[int]:
        """The heights on disk, ascending."""
        return sorted(
            int(entry.name)
            for entry in self._directory.iterdir()
            if entry.is_dir() and entry.name.isdecimal()
        )

    def set_aside(self, height: int) -> Path:
        """Move a damaged checkpoint aside, replacing the last such one; returns its new path."""
        aside = self._directory / "damaged"
        shutil.rmtree(aside, ignore_errors=True)
        return self.path(height).rename(aside)

    def write(
        self,
        files: CheckpointFiles,
        anchor: Anchor,
        manifest: Manifest,
        *,
        genesis: bytes,
        deltas: Sequence[Blob] | None,
        model_config: Mapping[str, Any],
        tokenizer: Mapping[str, bytes],
        facts: Mapping[str, Any],
        adapter_config: bytes | None = None,
        shares_frozen: bool = False,
    ) -> None:
        """Write a checkpoint atomically. replication/archive.py removes old ones.

        genesis: the document; deltas: those of the cut in its order, None unless all are available;
        adapter_config: given if the anchor holds adapters; shares_frozen: whether the frozen layers
        have a file of their own.
        """
        final = self.path(files.height)
        if final.exists():
            return
        temporary = self._directory / f".{files.height}.new"
        shutil.rmtree(temporary, ignore_errors=True)
        temporary.mkdir()
        small = {
            **mesh_files(genesis, model_config, tokenizer, adapter_config),
            "epochs.bin": as_list(files.links)[:],
            "manifest.bin": manifest.to_bytes(),
            "operation.bin": files.operation,
            "certificate.bin": files.certificate,
            "settled.bin": files.settled,
            "checkpoint.json": _json(facts),
        }
        name = ADAPTER_WEIGHTS if adapter_config else INDEX if shares_frozen else MODEL_WEIGHTS
        contents: dict[str, tuple[bytes, Content]] = {
            file: (genesis if file in (FROZEN, INDEX) else manifest.root, content)
            for file, content in weight_files(anchor, manifest.root, name).items()
        }
        contents |= {file: (data, partial(_one, data)) for file, data in small.items()}
        stamps = self._write_or_link(temporary, contents)
        if deltas is not None:
            write_deltas(temporary, deltas)
        for folder in (*filter(Path.is_dir, temporary.iterdir()), temporary):
            sync_directory(folder)
        temporary.rename(final)
        sync_directory(self._directory)
        self._last = final, stamps

    def _write_or_link(
        self, directory: Path, contents: Mapping[str, tuple[bytes, Content]]
    ) -> dict[str, _Stamp]:
        """Put files into a directory, each given by its key and content; returns their stamps.

        A file that has been changed since it was written is not linked, so damage does not spread.
        """
        last, known = self._last or (self.path(max(self.heights(), default=0)), {})
        stamps = {}
        for name, (key, content) in contents.items():
            path, older = directory / name, last / name
            if "/" in name:
                path.parent.mkdir(exist_ok=True)
            with suppress(OSError):
                if _stamp(key, older) == known.get(name) or (
                    not known and has_content(older, content())
                ):
                    path.hardlink_to(older)
            if not path.exists():
                if (first := next(pieces := content(), None)) is None:
                    continue
                write_synced(path, chain([first], pieces))
            stamps[name] = _stamp(key, path)
        return stamps


def mesh_files(
    genesis: bytes,
    model_config: Mapping[str, Any],
    tokenizer: Mapping[str, bytes],
    adapter_config: bytes | None,
) -> dict[str, bytes]:
    """Return the small files that all checkpoints of a mesh have in common."""
    adapters = {} if adapter_config is None else {ADAPTER_CONFIG: adapter_config}
    return {"genesis.json": genesis, "config.json": _json(model_config), **adapters, **tokenizer}


def _json(content: Mapping[str, Any]) -> bytes:
    return (json.dumps(dict(content), indent=2) + "\n").encode()


def _one(data: bytes) -> Iterator[bytes]:
    yield data


def _stamp(key: bytes, path: Path) -> _Stamp:
    found = path.stat()
    return key, found.st_ino, found.st_size, found.st_mtime_ns
