"""Certified checkpoints on disk: `checkpoints/<height>/`, one directory each.

genesis.json       the document that names the mesh and its first validators
epochs.bin         a list: the chain of epochs up to the validators that signed this checkpoint
operation.bin      the operation that PBFT committed: cut, root, next terms
certificate.bin    Q validators' commit signatures over it
settled.bin        which deltas are final, applied or expired, as of this height
manifest.bin       the addresses of the anchor's chunks (gossip/manifest.py)
chunks/<address>   the anchor, int32 little-endian, in pieces of 1 MiB named by their hash
deltas.bin         a list: the signed deltas of the cut, in its order; absent if some are missing
model.safetensors, config.json, tokenizer files: opens with transformers' from_pretrained
adapter_model.safetensors, adapter_config.json: instead of model.safetensors if the mesh trains
                   adapters; opens with peft's from_pretrained, on their base
checkpoint.json    the same facts in readable form; never trusted

A list is a count u32, then each item after its length u32, big-endian. `shoal verify`
(verify/verify.py) checks such a directory independently (docs/design/storage.md).

A directory gets its final name once all of its content is on disk. After reading it back, check it
against the certificate before using it.
"""

import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from shoal.compression.blob import Blob, pieces_of
from shoal.consensus.ledger.epochs import LINK_BYTES_MAX
from shoal.consensus.ledger.fields import u32
from shoal.consensus.ledger.records import OPERATION_BYTES_MAX
from shoal.gossip.anchor import Anchor
from shoal.gossip.chunks.chunks import split
from shoal.gossip.errors import GossipError
from shoal.gossip.manifest import Manifest, chunk_sizes, manifest_bytes
from shoal.gossip.relay.settled import SETTLED_BYTES_MAX
from shoal.gossip.schema import FLOAT32, PARAMETERS_MAX
from shoal.node.common.atomic_files import sync, sync_directory
from shoal.node.common.errors import DamagedError
from shoal.node.network.transfer_messages import CERTIFICATE_BYTES_MAX
from shoal.node.storage.frame_files import FILE_BYTES_MIN, lazy_file
from shoal.training.models.config import ADAPTER_CONFIG as ADAPTER_CONFIG
from shoal.training.models.config import ADAPTER_WEIGHTS as ADAPTER_WEIGHTS
from shoal.training.models.config import MODEL_WEIGHTS as MODEL_WEIGHTS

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
        MODEL_WEIGHTS,
        ADAPTER_WEIGHTS,
        ADAPTER_CONFIG,
        "config.json",
        "checkpoint.json",
        # From the previous format; a directory with this file is refused.
        "anchor.bin",
    }
)
# Values of a model to convert at a time. They stay in the CPU cache until they are written.
PIECE_VALUES = 1 << 16


@dataclass(frozen=True, slots=True)
class CheckpointFiles:
    """The files of a checkpoint; `links` is the chain from the genesis to its epoch."""

    height: int
    operation: bytes
    certificate: bytes
    settled: bytes
    anchor: bytes | bytearray | memoryview
    links: tuple[bytes, ...] = ()


def write_model(path: Path, anchor: Anchor, height: int, root: bytes) -> None:
    """Write a safetensors file with the model's own tensor names.

    The library would hold three copies of the model in memory, whereas this holds one piece. The
    format is the length of a JSON header, the header, and the values in order.
    """
    header: dict[str, Any] = {
        "__metadata__": {"format": "pt", "shoal_height": str(height), "shoal_root": root.hex()}
    }
    offset, schema = 0, anchor.schema
    for tensor in schema.saved.tensors:
        place = [offset, offset := offset + tensor.nbytes]
        dtype, shape = tensor.dtype or FLOAT32, list(tensor.shape)
        header[tensor.name] = {"dtype": dtype, "shape": shape, "data_offsets": place}
    text = json.dumps(header, separators=(",", ":")).encode()
    # The values begin at a multiple of eight bytes, or else the constants do, which may be wider.
    before = 4 * schema.weights.layout.total if schema.constants else 0
    text += b" " * (-(len(text) + before) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for piece in anchor.pieces(PIECE_VALUES):
            file.write(piece.astype("<f4", copy=False).data)
        for _, part in schema.constant_places():
            file.write(anchor.data[part])
        file.flush()
        sync(file.fileno())


def model_file(directory: Path) -> Path:
    """The weights in a checkpoint directory."""
    adapters = directory / ADAPTER_WEIGHTS
    return adapters if adapters.exists() else directory / MODEL_WEIGHTS


def _write(path: Path, data: bytes | memoryview) -> None:
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        sync(file.fileno())


def _link_or_write(path: Path, data: memoryview, older: Path) -> None:
    """Link to `older` if it has this content, as most chunks of a partly frozen model do."""
    with suppress(OSError):
        if older.read_bytes() == bytes(data):
            path.hardlink_to(older)
            return
    _write(path, data)


def _write_list(path: Path, items: Sequence[Blob]) -> None:
    with path.open("wb") as file:
        file.write(u32(len(items)))
        for item in items:
            file.write(u32(len(item)))
            file.writelines(pieces_of(item))
        file.flush()
        sync(file.fileno())


def read_list(path: Path, item_bytes_max: int) -> Iterator[bytes]:
    """Yield the items of a list file; raises like `read_blobs`."""
    return (item[:] for item in read_blobs(path, item_bytes_max))


def read_blobs(path: Path, item_bytes_max: int) -> Iterator[Blob]:
    """Yield the items of a list file, of which the large ones are read on demand.

    Raises GossipError("bad-list") before reading an item that is too long or incomplete.
    """
    left = path.stat().st_size
    with path.open("rb") as file:
        whole = lazy_file(file)

        def number() -> int:
            nonlocal left
            if left < 4:
                raise GossipError("bad-list", f"{path.name} is truncated")
            left -= 4
            return int.from_bytes(file.read(4), "big")

        for _ in range(number()):
            size = number()
            if size > min(left, item_bytes_max):
                raise GossipError(
                    "bad-list", f"{path.name} has an item with an invalid size of {size} bytes"
                )
            left -= size
            if size < FILE_BYTES_MIN:
                yield file.read(size)
            else:
                yield replace(whole, start=file.seek(size, os.SEEK_CUR) - size, size=size)
        if left:
            raise GossipError("bad-list", f"{path.name} has {left} extra bytes at its end")


def is_whole_list(path: Path) -> bool:
    """Whether the lengths in a list file fit its size."""
    try:
        for _ in read_blobs(path, path.stat().st_size):
            pass
    except GossipError:
        return False
    return True


def _read(path: Path, bytes_max: int) -> bytes:
    size = path.stat().st_size
    if size > bytes_max:
        raise GossipError("too-large", f"{path.name} has {size} bytes; the limit is {bytes_max}")
    return path.read_bytes()


def read_chunks(directory: Path) -> memoryview:
    """Return the anchor of a checkpoint directory, checked only for its size.

    Raises OSError or GossipError.
    """
    manifest = Manifest.from_bytes(
        _read(directory / "manifest.bin", manifest_bytes(PARAMETERS_MAX))
    )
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


def read_checkpoint(directory: Path, height: int) -> CheckpointFiles:
    """Return the files of a checkpoint directory, checked only for their sizes.

    Raises DamagedError if some are missing, too long, or in the format of an older Shoal.
    """
    if (directory / "anchor.bin").exists():
        raise DamagedError(
            f"the checkpoint {directory} is in the format of an older Shoal (anchor.bin); "
            "`shoal run` fetches it again from other members"
        )
    try:
        return CheckpointFiles(
            height=height,
            operation=_read(directory / "operation.bin", OPERATION_BYTES_MAX),
            certificate=_read(directory / "certificate.bin", CERTIFICATE_BYTES_MAX),
            settled=_read(directory / "settled.bin", SETTLED_BYTES_MAX),
            anchor=read_chunks(directory),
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
    ) -> None:
        """Write a checkpoint atomically. replication/archive.py removes old ones.

        genesis: the document; deltas: those of the cut in its order, None unless all are available;
        adapter_config: given if the anchor holds adapters.
        """
        final = self.path(files.height)
        if final.exists():
            return
        temporary = self._directory / f".{files.height}.new"
        shutil.rmtree(temporary, ignore_errors=True)
        (temporary / "chunks").mkdir(parents=True)
        # Consecutive checkpoints share no file, so that one bad sector cannot damage both.
        older = self.path(files.height - 2)
        # Equal chunks have one file. Writing it a second time would truncate a linked one.
        pieces = dict(zip(manifest.addresses, split(files.anchor), strict=True))
        for address, piece in pieces.items():
            chunk = Path("chunks", address.hex())
            _link_or_write(temporary / chunk, piece, older / chunk)
        contents = {
            "genesis.json": genesis,
            "operation.bin": files.operation,
            "certificate.bin": files.certificate,
            "settled.bin": files.settled,
            "manifest.bin": manifest.to_bytes(),
            **({} if adapter_config is None else {ADAPTER_CONFIG: adapter_config}),
            "config.json": (json.dumps(dict(model_config), indent=2) + "\n").encode(),
            "checkpoint.json": (json.dumps(dict(facts), indent=2) + "\n").encode(),
            **tokenizer,
        }
        for name, data in contents.items():
            (temporary / name).parent.mkdir(exist_ok=True)
            _write(temporary / name, data)
        weights = MODEL_WEIGHTS if adapter_config is None else ADAPTER_WEIGHTS
        write_model(temporary / weights, anchor, files.height, manifest.root)
        _write_list(temporary / "epochs.bin", files.links)
        if deltas is not None:
            _write_list(temporary / "deltas.bin", deltas)
        for folder in (*filter(Path.is_dir, temporary.iterdir()), temporary):
            sync_directory(folder)
        temporary.rename(final)
        sync_directory(self._directory)
