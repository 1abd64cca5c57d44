"""Check the files of a checkpoint directory against its certified record.

The second half of `shoal verify`: verify.py has authenticated the genesis and the record, and here
every byte is compared with a hash in one of them. Independent of the code that wrote the directory
(see formats.py). The anchor is streamed, with one chunk in memory at a time.
"""

import hashlib
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from struct import Struct
from typing import BinaryIO, NamedTuple

import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from numpy.typing import NDArray

from shoal.node.verify.formats import (
    FROZEN,
    INDEX,
    MIB,
    OURS,
    REMAINDER,
    TRAINED,
    Genesis,
    Record,
    Refused,
    Tensor,
    hash_of,
    opened,
    read_file,
)

# Progress callback: what is being checked, how much is done, and out of how much (0: unknown).
ProgressCallback = Callable[[str, int, int], None]


class DeltaFacts(NamedTuple):
    """Fields of a delta's header. spent: its sender's privacy cost, in thousandths of epsilon."""

    member: bytes
    steps: int
    spent: int


_LEAF_BYTES = 64 * 1024
_MANIFEST = Struct(">14sB32sQ32sI")
_DELTA = Struct(">32s32sQQIQI32s")
_ROUNDED = np.dtype([("position", "<u8"), ("value", "<i4")])
_SETTLED_BYTES_MAX = 128 * MIB
_WEIGHTS_HEADER_MAX = MIB
_TOKENIZER_BYTES_MAX = 64 * MIB


def signed(key: bytes, message: bytes, signature: bytes) -> bool:
    """Whether `key` (32 bytes, Ed25519) made `signature` (64 bytes) over `message`."""
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def _tree(nodes: list[bytes]) -> bytes:
    """Root of the Merkle tree of RFC 6962 over these leaves, or over aligned subtrees."""
    while len(nodes) > 1:
        pairs = zip(nodes[0::2], nodes[1::2], strict=False)
        above = [hashlib.sha256(b"\x01" + left + right).digest() for left, right in pairs]
        nodes = above + nodes[len(nodes) // 2 * 2 :]
    return nodes[0]


def _address(chunk: bytes) -> bytes:
    view = memoryview(chunk)
    leaves = []
    for at in range(0, len(chunk), _LEAF_BYTES):
        leaf = hashlib.sha256(b"\x00")
        leaf.update(view[at : at + _LEAF_BYTES])
        leaves.append(leaf.digest())
    return _tree(leaves)


def check_manifest(directory: Path, genesis: Genesis, record: Record) -> list[bytes]:
    """Return the chunks' addresses, checked against the certified root; raises Refused."""
    chunks = -(-4 * genesis.total // MIB)
    data = read_file(directory, "manifest.bin", _MANIFEST.size + 32 * chunks)
    if len(data) != _MANIFEST.size + 32 * chunks:
        raise Refused("manifest-size", f"manifest.bin does not list the expected {chunks} chunks")
    magic, version, schema, total, root, count = _MANIFEST.unpack_from(data)
    if (magic, version) != (b"SHOAL-MANIFEST", 1):
        raise Refused("manifest-version", "manifest.bin is not a manifest of version 1")
    if (schema, total, count) != (genesis.schema_digest, genesis.total, chunks):
        raise Refused(
            "manifest-model", "manifest.bin describes a different model from genesis.json"
        )
    if root != record.anchor_root:
        raise Refused(
            "manifest-root", "the Merkle root in manifest.bin differs from the certified root"
        )
    addresses = [data[at : at + 32] for at in range(_MANIFEST.size, len(data), 32)]
    bound = schema + total.to_bytes(8, "big") + _tree(addresses)
    if hash_of(b"SHOAL-ANCHOR\x01", bound) != record.anchor_root:
        raise Refused(
            "manifest-addresses", "the chunk hashes in manifest.bin do not match the certified root"
        )
    return addresses


def check_settled(directory: Path, record: Record) -> None:
    """Raise Refused unless the record's digest matches settled.bin."""
    data = read_file(directory, "settled.bin", _SETTLED_BYTES_MAX)
    if hash_of(b"SHOAL-SETTLED\x01", data) != record.parameters[-32:]:
        raise Refused("settled", "settled.bin does not match its certified hash")


def check_model_files(directory: Path, genesis: Genesis) -> None:
    """Raise Refused unless config.json and the tokenizer match the genesis."""
    try:
        expected = (json.dumps(genesis.model, indent=2) + "\n").encode()
    except RecursionError:
        raise Refused(
            "config", "the model configuration in genesis.json is nested too deeply"
        ) from None
    # Compare bytes, since parsers differ in how they treat duplicate keys.
    if read_file(directory, "config.json", len(expected) + MIB) != expected:
        raise Refused("config", "config.json differs from the model configuration in genesis.json")
    adapters = genesis.adapters
    if adapters is not None:
        found = read_file(directory, "adapter_config.json", len(adapters.config) + MIB)
        if found != adapters.config:
            raise Refused(
                "adapter-config",
                "adapter_config.json differs from the adapter settings in genesis.json",
            )
    for name, digest in genesis.tokenizer.items():
        data = read_file(directory, name, _TOKENIZER_BYTES_MAX)
        if hashlib.sha256(data).digest() != digest:
            raise Refused(
                "tokenizer", f"the tokenizer file {name!r} does not match its hash in genesis.json"
            )


def _weights_files(directory: Path, genesis: Genesis) -> dict[str, tuple[Tensor, ...]]:
    """Return the tensors that each weights file must have."""
    if genesis.adapters or not genesis.frozen or not (directory / INDEX).exists():
        return {genesis.weights_name: genesis.saved}
    trained = len(genesis.saved) - genesis.constants - genesis.frozen
    return {TRAINED: genesis.saved[:trained], FROZEN: genesis.saved[trained:]}


def _check_index(directory: Path, files: Mapping[str, Sequence[Tensor]]) -> None:
    index = {
        "metadata": {"total_size": sum(each.nbytes for name in files for each in files[name])},
        "weight_map": {each.name: name for name in files for each in files[name]},
    }
    expected = (json.dumps(index, indent=2) + "\n").encode()
    if read_file(directory, INDEX, len(expected) + MIB) != expected:
        raise Refused("weights-index", f"{INDEX} does not list the tensors in genesis.json")


def _places(
    file: BinaryIO, size: int, saved: Sequence[Tensor], genesis: Genesis, record: Record
) -> dict[str, int]:
    """Return the offset of each tensor in the weights file; raises Refused unless its header is
    exact.

    The order of tensors and metadata may vary; everything else is serialised again and compared, so
    that no two parsers can read it differently.
    """

    weights_name = Path(file.name).name

    def wrong(why: str) -> Refused:
        return Refused("weights-header", f"{weights_name}: {why}")

    length = int.from_bytes(file.read(8), "little")
    if length > min(_WEIGHTS_HEADER_MAX, size - 8):
        raise wrong(f"the safetensors header has an invalid size of {length} bytes")
    header = file.read(length)
    facts = {
        "format": "pt",
        "shoal_height": str(record.height),
        "shoal_root": record.anchor_root.hex(),
    }
    tensors = {tensor.name: tensor for tensor in saved}
    try:
        content = json.loads(header)
        metadata = {key: facts[key] for key in content.pop("__metadata__")}
        order = [tensors[name] for name in content]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise wrong(
            f"the safetensors header does not match this checkpoint ({error!r:.80})"
        ) from None
    places: dict[str, int] = {}
    expected: dict[str, object] = {"__metadata__": metadata}
    at = 0
    for tensor in order:
        end = at + tensor.nbytes
        places[tensor.name] = 8 + length + at
        expected[tensor.name] = {
            "dtype": tensor.dtype or "F32",
            "shape": list(tensor.shape),
            "data_offsets": [at, end],
        }
        at = end
    canonical = json.dumps(expected, separators=(",", ":")).encode()
    complete = "format" in metadata and len(places) == len(tensors)
    # Constants may be wider than weights, so they are aligned instead, in the file that has them.
    has_constants = genesis.constants and saved[-1] == genesis.saved[-1]
    aligned = len(canonical) + (
        4 * (genesis.parameter_count - saved[0].start) if has_constants else 0
    )
    if not complete or header != canonical + b" " * (-aligned % 8):
        raise wrong("the safetensors header does not list exactly the tensors in genesis.json")
    if size != 8 + length + at:
        due = 8 + length + at
        raise Refused("weights-size", f"{weights_name} has {size} bytes; expected {due}")
    return places


def check_weights(
    directory: Path,
    genesis: Genesis,
    record: Record,
    addresses: list[bytes],
    tell: ProgressCallback,
) -> None:
    """Raise Refused unless the weights files hold exactly the anchor that has these addresses."""
    files, chunks = _weights_files(directory, genesis), _has_chunks(directory, addresses)
    if len(files) > 1:
        _check_index(directory, files)
    with ExitStack() as stack:
        # The file of each tensor, and its offset there.
        places: dict[str, tuple[BinaryIO, int]] = {}
        for name, saved in files.items():
            limit = 4 * genesis.total + _WEIGHTS_HEADER_MAX
            file, size = stack.enter_context(opened(directory, name, limit))
            offsets = _places(file, size, saved, genesis, record)
            places |= {tensor: (file, offset) for tensor, offset in offsets.items()}
        rounded = np.empty(0, _ROUNDED)
        if not chunks and (genesis.state or (directory / REMAINDER).exists()):
            file, size = stack.enter_context(opened(directory, REMAINDER, 12 * genesis.total))
            rounded = _read_remainder(file, size, genesis, places)
        pieces = _pieces(genesis)
        for number, address in enumerate(addresses):
            tell("checking weights, chunks", number, len(addresses))
            at = number * (MIB // 4)
            count = min(MIB // 4, genesis.total - at)
            runs = [each for each in pieces[number] if each[0].name in places]
            if chunks:
                values = np.frombuffer(_chunk(directory, address, 4 * count), dtype="<i4")
            else:
                values = np.zeros(count, "<i4")
                for tensor, start, end in runs:
                    _read_integers(
                        *places[tensor.name], tensor, values[start - at : end - at], start
                    )
                _correct(values, at, rounded)
                if _address(values.tobytes()) != address:
                    raise Refused(
                        "weights",
                        f"tensor {runs[0][0].name}, or one of the next, differs from the "
                        "certified model",
                    )
            for tensor, start, end in runs:
                _compare(*places[tensor.name], tensor, values[start - at : end - at], start)


def _has_chunks(directory: Path, addresses: list[bytes]) -> bool:
    """Whether the anchor is stored as chunks too, as by earlier releases; raises Refused."""
    if not (directory / "chunks").is_dir():
        return False
    names, found = {each.hex() for each in addresses}, set(os.listdir(directory / "chunks"))
    for name in sorted(names - found):
        raise Refused("missing-chunk", f"chunks/{name} is missing")
    for name in sorted(found - names):
        raise Refused("extra-chunk", f"chunks/{name!r} is not part of the certified model")
    return True


def _read_remainder(
    file: BinaryIO, size: int, genesis: Genesis, places: dict[str, tuple[BinaryIO, int]]
) -> NDArray[np.void]:
    """Add a strategy's state to `places`, and return the integers that float32 rounds."""
    end = 0
    for tensor in genesis.tensors[len(genesis.saved) :]:
        places[tensor.name], end = (file, end), end + tensor.nbytes
    if size >= max(1, end) and not (size - end) % _ROUNDED.itemsize:
        file.seek(end)
        rounded: NDArray[np.void] = np.frombuffer(file.read(), _ROUNDED)
        positions = rounded["position"]
        if (positions[:-1] < positions[1:]).all() and (positions < genesis.total).all():
            return rounded
    raise Refused("weights-remainder", f"{REMAINDER} is malformed")


def _read_integers(
    file: BinaryIO, place: int, tensor: Tensor, values: NDArray[np.int32], at: int
) -> None:
    """Fill `values` with a tensor's nearest integers, from flat position `at` on."""
    offset = 4 * (at - tensor.start)
    file.seek(place + offset)
    data = file.read(min(values.nbytes, tensor.nbytes - offset)).ljust(values.nbytes, b"\0")
    if tensor.dtype:
        values[...] = np.frombuffer(data, "<i4")
        return
    # Whatever this makes of an invalid number, `_compare` refuses it.
    with np.errstate(all="ignore"):
        values[...] = np.frombuffer(data, "<f4") * np.float32(2.0**tensor.fraction_bits)


def _correct(values: NDArray[np.int32], at: int, rounded: NDArray[np.void]) -> None:
    """Replace the integers that float32 has rounded; `values` begins at flat position `at`."""
    positions = rounded["position"].astype(np.int64) - at
    inside = (positions >= 0) & (positions < len(values))
    if (values[positions[inside]] == rounded["value"][inside]).any():
        raise Refused("weights-remainder", f"{REMAINDER} lists a weight that is not rounded")
    values[positions[inside]] = rounded["value"][inside]


def _pieces(genesis: Genesis) -> dict[int, list[tuple[Tensor, int, int]]]:
    """For each chunk, the runs of the flat vector that belong to one tensor."""
    per_chunk = MIB // 4
    pieces: dict[int, list[tuple[Tensor, int, int]]] = {}
    for tensor in genesis.tensors:
        end = tensor.start + tensor.size
        for number in range(tensor.start // per_chunk, (end - 1) // per_chunk + 1):
            first = max(tensor.start, number * per_chunk)
            last = min(end, (number + 1) * per_chunk)
            pieces.setdefault(number, []).append((tensor, first, last))
    return pieces


def _chunk(directory: Path, address: bytes, expected: int) -> bytes:
    name = f"chunks/{address.hex()}"
    with opened(directory, name, MIB) as (file, size):
        data = file.read(size)
    if len(data) != expected:
        raise Refused("chunk-size", f"{name} has {len(data)} bytes; expected {expected}")
    if _address(data) != address:
        raise Refused("chunk", f"{name} does not match the hash in its name")
    return data


def _compare(
    file: BinaryIO,
    place: int,
    tensor: Tensor,
    values: NDArray[np.int32],
    at: int,
) -> None:
    """Compare a tensor's certified integers, from flat position `at` on, with the file."""
    offset = 4 * (at - tensor.start)
    if tensor.dtype:
        expected = values.tobytes()[: tensor.nbytes - offset]
    else:
        # Exact: int32 to float32 rounds half to even, and the factor is a power of two.
        weights = values.astype(np.float32) * np.float32(2.0**-tensor.fraction_bits)
        expected = weights.astype("<f4").tobytes()
    file.seek(place + offset)
    if file.read(len(expected)) != expected:
        raise Refused(
            "weights", f"tensor {tensor.name} in the weights file differs from the certified model"
        )


def check_deltas(directory: Path, genesis: Genesis, record: Record) -> Sequence[DeltaFacts] | None:
    """Check the signed deltas of the cut; return their header fields, or None without a file.

    Raises Refused if they do not match.
    """
    if not (directory / "deltas.bin").exists():
        return None
    delta_facts = []
    with opened(directory, "deltas.bin", 1 << 50) as (file, size):
        if int.from_bytes(file.read(4), "big") != len(record.cut):
            raise Refused(
                "deltas-count", f"deltas.bin does not contain the expected {len(record.cut)} deltas"
            )
        for member, sequence, delta_id in record.cut:
            named = (member, sequence, delta_id)
            delta_facts.append(_check_delta(directory, file, size, genesis.mesh_id, named))
        if file.tell() != size:
            raise Refused("deltas-size", f"deltas.bin has {size - file.tell()} extra bytes")
    return delta_facts


def _check_delta(
    directory: Path, file: BinaryIO, size: int, mesh_id: bytes, named: tuple[bytes, int, bytes]
) -> DeltaFacts:
    """Check one delta."""
    member, sequence, delta_id = named
    what = f"delta {sequence} of {member.hex()[:8]}"
    length = int.from_bytes(file.read(4), "big")
    header, signature = file.read(_DELTA.size), file.read(64)
    if length < _DELTA.size + 64 or file.tell() - _DELTA.size - 64 + length > size:
        raise Refused("deltas-size", f"deltas.bin: {what} is incomplete")
    if hashlib.sha256(header).digest() != delta_id:
        raise Refused(
            "delta-id", f"deltas.bin: {what} differs from the delta that the checkpoint lists"
        )
    mesh, sender, number, _, steps, tokens, frame_bytes, frame_hash = _DELTA.unpack(header)
    if (mesh, sender, number) != (mesh_id, member, sequence):
        raise Refused(
            "delta-header",
            f"deltas.bin: the header of {what} has a different mesh, sender or sequence number",
        )
    if not signed(member, b"SHOAL-DELTA\x01" + header, signature):
        raise Refused("delta-signature", f"deltas.bin: {what} is not signed by that member")
    with ExitStack() as stack:
        if frame_bytes and length == _DELTA.size + 64:
            file, length = stack.enter_context(opened(directory, _linked(delta_id), 1 << 32))
            if file.read(_DELTA.size + 64) != header + signature:
                raise Refused("delta-header", f"the file of {what} begins with another header")
        if length != _DELTA.size + 64 + frame_bytes:
            raise Refused(
                "deltas-size",
                f"deltas.bin: the size of {what} differs from what its header declares",
            )
        digest = hashlib.sha256()
        for piece in _stream(file, frame_bytes):
            digest.update(piece)
    if digest.digest() != frame_hash:
        raise Refused(
            "delta-frame", f"deltas.bin: the content of {what} does not match its signed hash"
        )
    # The token count takes the low 40 bits, and the privacy cost the 24 bits above them.
    return DeltaFacts(member, steps, tokens >> 40)


def _linked(delta_id: bytes) -> str:
    """The file of a delta of which deltas.bin has only the header and the signature."""
    return f"{delta_id.hex()}.delta"


def _stream(file: BinaryIO, size: int) -> Iterator[bytes]:
    while size > 0 and (piece := file.read(min(size, MIB))):
        size -= len(piece)
        yield piece


def check_nothing_else(directory: Path, genesis: Genesis, cut: Sequence[bytes] = ()) -> None:
    """Raise Refused for any file that was not checked. `cut` has the ids of the deltas.

    Readers such as from_pretrained change their behaviour if certain files exist.
    """
    weights = _weights_files(directory, genesis)
    others = {"model.safetensors", "adapter_model.safetensors", TRAINED, FROZEN} - weights.keys()
    others.add(REMAINDER if (directory / "chunks").is_dir() else "chunks")
    if len(weights) == 1:
        others.add(INDEX)
    if genesis.adapters is None:
        others.add("adapter_config.json")
    known = {*OURS, *genesis.tokenizer, *map(_linked, cut)} - others
    folders = {name.partition("/")[0] for name in genesis.tokenizer if "/" in name}
    inner = {f"{folder}/{name}" for folder in folders for name in os.listdir(directory / folder)}
    extra = sorted({*os.listdir(directory), *inner} - known - folders)
    if extra:
        names = ", ".join(f"{name!r}" for name in extra[:8])
        raise Refused(
            "extra-file",
            f"the checkpoint's certificate does not cover {names}; move such files out of the "
            "directory, since they can change how the model loads",
        )
