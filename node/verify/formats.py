"""The file formats of a checkpoint directory, parsed independently for `shoal verify`.

This deliberately shares no code with the node (consensus/, gossip/): a bug there that accepts a
forged checkpoint must not exist here as well. It imports only the errors of Shoal and is written
from the documented formats. All integers are big-endian.

Every length is checked against the available data before reading or allocating.
"""

import hashlib
import json
import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO

from shoal.node.common.errors import DamagedError
from shoal.node.verify.adapters import Adapters, parse_adapters
from shoal.node.verify.origin import Origin, parse_origin
from shoal.node.verify.parameters import Parameters, first_parameters

COMMIT, STABLE, ATTEST = 3, 4, 5
VALIDATORS_MAX = 31
MIB = 1 << 20
GENESIS_BYTES_MAX = MIB
GENESIS_PARTS_MAX = 16_384
OPERATION_BYTES_MAX = 384 * 1024
CERTIFICATE_BYTES_MAX = 4096
EPOCHS_BYTES_MAX = 64 * MIB
LINK_BYTES_MAX = 16 * 1024
EPOCH_PARAMETERS_MAX = 4096
RECORD_PARAMETERS_MAX = 64 * 1024
CUT_MAX = 4096
TENSORS_MAX = 2048
PARAMETERS_MAX = 1 << 33
# For people to read; never trusted.
UNTRUSTED = "checkpoint.json"
# The files of sentence-transformers' modules, which are the only ones in a folder.
_MODULE_FILE = re.compile(r"[0-9]{1,2}_[A-Za-z]{1,32}/(config\.json|model\.safetensors)")
# A model with frozen layers may have these instead of model.safetensors.
INDEX = "model.safetensors.index.json"
TRAINED, FROZEN = "model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"
REMAINDER = "remainder.bin"
# Names that a tokenizer's file must not have.
OURS = (
    "genesis.json",
    "epochs.bin",
    "operation.bin",
    "certificate.bin",
    "settled.bin",
    "manifest.bin",
    "chunks",
    "deltas.bin",
    "model.safetensors",
    "adapter_model.safetensors",
    "adapter_config.json",
    "config.json",
    INDEX,
    TRAINED,
    FROZEN,
    REMAINDER,
    UNTRUSTED,
)
# The bytes of a value. In the schema's digest, these types are numbered from 128.
_TYPES = dict(F32=4, F64=8, F16=2, BF16=2, I64=8, I32=4, I16=2, I8=1, U8=1, BOOL=1)  # noqa: C408
_CERTIFICATE = Struct(">BQQQ32sI")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_./:\-]{0,199}")


class Refused(DamagedError):
    """The directory is not a valid checkpoint; `reason` is the name of the check that failed."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}")
        self.reason, self._message = reason, message

    def of(self, path: Path, advice: str) -> Refused:
        """Return this refusal as the reason why `path` is not loaded."""
        return Refused(self.reason, f"{path} failed verification: {self._message}; {advice}")


def hash_of(domain: bytes, data: bytes) -> bytes:
    """SHA-256 of a domain tag followed by `data`."""
    return hashlib.sha256(domain + data).digest()


@contextmanager
def opened(directory: Path, name: str, bytes_max: int) -> Iterator[tuple[BinaryIO, int]]:
    """Open a regular file of the directory and yield it with its size; raises Refused."""
    path = directory / name
    if not path.is_file():
        raise Refused("missing-file", f"{name!r} is missing")
    with path.open("rb") as file:
        size = path.stat().st_size
        if size > bytes_max:
            raise Refused("too-large", f"{name!r} has {size} bytes; the limit is {bytes_max}")
        yield file, size


def read_file(directory: Path, name: str, bytes_max: int) -> bytes:
    """The bytes of one file; raises Refused."""
    with opened(directory, name, bytes_max) as (file, size):
        return file.read(size)


class Fields:
    """Takes fields from the front of a byte string; raises Refused(reason) if it ends too early."""

    def __init__(self, data: bytes, what: str) -> None:
        self._data, self._at, self._what = data, 0, what

    def take(self, size: int) -> bytes:
        """The next `size` bytes."""
        piece = self._data[self._at : self._at + size]
        if len(piece) != size:
            raise self.wrong("the data is truncated")
        self._at += size
        return piece

    def number(self, size: int) -> int:
        """The next `size` bytes as an unsigned integer."""
        return int.from_bytes(self.take(size), "big")

    def blob(self, bytes_max: int) -> bytes:
        """Bytes after their length in four bytes."""
        size = self.number(4)
        if size > bytes_max:
            raise self.wrong(f"a field of {size} bytes exceeds the limit of {bytes_max}")
        return self.take(size)

    def since(self, start: int) -> bytes:
        """The bytes taken since position `start`."""
        return self._data[start : self._at]

    def end(self) -> None:
        """Raise Refused if any bytes are left."""
        if self._at != len(self._data):
            raise self.wrong(f"the data has {len(self._data) - self._at} extra bytes at its end")

    def wrong(self, why: str) -> Refused:
        """The error for malformed bytes."""
        return Refused(f"malformed-{self._what}", f"the {self._what} is malformed: {why}")


@dataclass(frozen=True, slots=True)
class Certificate:
    """Signatures over one vote. signers: ascending indices into the epoch's validators."""

    kind: int
    epoch: int
    view: int
    sequence: int
    digest: bytes
    signers: tuple[int, ...]
    signatures: tuple[bytes, ...]


def parse_certificate(fields: Fields) -> Certificate:
    """Parse a certificate; raises Refused."""
    kind, epoch, view, sequence, digest, bitmap = _CERTIFICATE.unpack(
        fields.take(_CERTIFICATE.size)
    )
    if bitmap >> VALIDATORS_MAX:
        raise fields.wrong("the certificate lists a signer beyond the limit of 31 validators")
    signers = tuple(index for index in range(VALIDATORS_MAX) if bitmap >> index & 1)
    signatures = tuple(fields.take(64) for _ in signers)
    return Certificate(kind, epoch, view, sequence, digest, signers, signatures)


@dataclass(frozen=True, slots=True)
class Epoch:
    """One epoch: its number, its record's digest, its first sequence less one, its validators, and
    the mesh parameters in its record."""

    number: int
    digest: bytes
    start: int
    validators: tuple[bytes, ...]
    parameters: bytes = b""


@dataclass(frozen=True, slots=True)
class Link:
    """The transition to an epoch: its record, and a certificate of the previous epoch."""

    mesh_id: bytes
    parent: bytes
    epoch: Epoch
    ledger_body_digest: bytes
    certificate: Certificate


def epoch_digest(record: bytes) -> bytes:
    """The digest that identifies an epoch record."""
    return hash_of(b"SHOAL-EPOCH\x01", record)


def genesis_epoch(mesh_id: bytes, validators: tuple[bytes, ...]) -> Epoch:
    """Epoch 0, which the genesis defines."""
    record = b"".join(
        (mesh_id, bytes(8), mesh_id, bytes(8), bytes([len(validators)]), *validators, bytes(4))
    )
    return Epoch(0, epoch_digest(record), 0, validators)


def parse_link(data: bytes) -> Link:
    """Parse an item of epochs.bin; raises Refused."""
    fields = Fields(data, "epoch-link")
    mesh_id, number, parent, start = (
        fields.take(32),
        fields.number(8),
        fields.take(32),
        fields.number(8),
    )
    count = fields.number(1)
    if not 1 <= count <= VALIDATORS_MAX:
        raise fields.wrong(
            f"a validator epoch lists {count} validators; expected 1 to {VALIDATORS_MAX}"
        )
    validators = tuple(fields.take(32) for _ in range(count))
    if list(validators) != sorted(set(validators)):
        raise fields.wrong("the validators of a validator epoch are repeated or unsorted")
    parameters = fields.blob(EPOCH_PARAMETERS_MAX)
    epoch = Epoch(number, epoch_digest(fields.since(0)), start, validators, parameters)
    link = Link(mesh_id, parent, epoch, fields.take(32), parse_certificate(fields))
    fields.end()
    return link


def parse_links(directory: Path) -> list[Link]:
    """Parse epochs.bin; raises Refused."""
    fields = Fields(read_file(directory, "epochs.bin", EPOCHS_BYTES_MAX), "epoch-chain")
    links = [parse_link(fields.blob(LINK_BYTES_MAX)) for _ in range(fields.number(4))]
    fields.end()
    return links


@dataclass(frozen=True, slots=True)
class Record:
    """A checkpoint record; cut: (member, sequence, delta id) in order."""

    digest: bytes
    mesh_id: bytes
    height: int
    parent: bytes
    round: int
    proposer: bytes
    attempt: int
    anchor_root: bytes
    cut: tuple[tuple[bytes, int, bytes], ...]
    parameters: bytes

    @property
    def kept_per_chunk(self) -> int:
        """Values of each 4096 that a delta under this height may keep."""
        return int.from_bytes(self.parameters[24:26], "big")

    @property
    def members(self) -> int:
        """Number of members whose deltas count under this height."""
        return int.from_bytes(self.parameters[26:28], "big")

    @property
    def steps(self) -> int:
        """The usual steps of a delta under this height; 0 if they do not matter."""
        return int.from_bytes(self.parameters[30:34], "big")

    @property
    def trust(self) -> frozenset[int]:
        """The trust values of members under this height, in permille."""
        ends = (34 + 42 * place for place in range(1, self.members + 1))
        return frozenset(int.from_bytes(self.parameters[end - 2 : end], "big") for end in ends)

    @property
    def _optional(self) -> bytes:
        """The exact rounds (8 bytes) and the restore (24), as far as they exist."""
        tensors = int.from_bytes(self.parameters[28:30], "big")
        # A stage of 34 bytes may precede them, and the digest of the settled state follows.
        rest = self.parameters[34 + 42 * self.members + 8 * tensors : -32]
        return rest[34:] if len(rest) >= 34 else rest

    @property
    def rounds(self) -> int:
        """The number of exact rounds so far, or else the latest round among the deltas."""
        rest = self._optional
        return int.from_bytes(rest[:8], "big") if len(rest) % 24 else self.round

    @property
    def restored(self) -> tuple[int, int] | None:
        """The height that the mesh's newest restore returned to, and that restore's own height."""
        if len(rest := self._optional) not in (24, 32):
            return None
        return int.from_bytes(rest[-16:-8], "big"), int.from_bytes(rest[-8:], "big")


def parse_operation(data: bytes) -> tuple[Record, Certificate]:
    """Parse a checkpoint operation: its record and attestation; raises Refused."""
    fields = Fields(data, "operation")
    if fields.number(1) != 1:
        raise fields.wrong("the file describes a consensus operation other than a checkpoint")
    mesh_id, height, parent = fields.take(32), fields.number(8), fields.take(32)
    round_, proposer, attempt = fields.number(8), fields.take(32), fields.number(4)
    anchor_root, count = fields.take(32), fields.number(2)
    if count > CUT_MAX:
        raise fields.wrong(f"the checkpoint lists {count} deltas; the limit is {CUT_MAX}")
    cut = tuple((fields.take(32), fields.number(8), fields.take(32)) for _ in range(count))
    parameters = fields.blob(RECORD_PARAMETERS_MAX)
    keys = [(member, sequence) for member, sequence, _ in cut]
    if keys != sorted(set(keys)):
        raise fields.wrong("the checkpoint's deltas are repeated or unsorted")
    if round_ != max((sequence for _, sequence in keys), default=0):
        raise fields.wrong(
            "the checkpoint's round number differs from the latest round among its deltas"
        )
    if len(parameters) < 40:
        raise fields.wrong("the checkpoint's conditions are truncated")
    digest = hash_of(b"SHOAL-RECORD\x01", fields.since(1))
    attestation = parse_certificate(fields)
    fields.end()
    record = Record(
        digest, mesh_id, height, parent, round_, proposer, attempt, anchor_root, cut, parameters
    )
    return record, attestation


@dataclass(frozen=True, slots=True)
class Tensor:
    """One tensor of the model: its offset in the flat vector, and its scale or its type."""

    name: str
    shape: tuple[int, ...]
    fraction_bits: int
    start: int
    dtype: str = ""

    @property
    def nbytes(self) -> int:
        """Its bytes in the weights file."""
        return math.prod(self.shape) * _TYPES.get(self.dtype, 4)

    @property
    def size(self) -> int:
        """Its 32-bit words in the flat vector."""
        return (self.nbytes + 3) // 4


@dataclass(frozen=True, slots=True)
class Genesis:
    """The fields of a genesis document that checkpoints are checked against."""

    mesh_id: bytes
    validators: tuple[bytes, ...]
    tensors: tuple[Tensor, ...]
    model: Any
    tokenizer: dict[str, bytes]
    parameters: Parameters
    adapters: Adapters | None
    # The mesh's differential privacy guarantee (epsilon, delta); None without one.
    privacy: tuple[float, float] | None
    # The last tensors are a strategy's state, and those before them are constants.
    constants: int = 0
    state: int = 0
    origin: Origin = ()
    # The number of frozen tensors, which precede the constants.
    frozen: int = 0

    @property
    def saved(self) -> tuple[Tensor, ...]:
        """The tensors in the weights file."""
        return self.tensors[: len(self.tensors) - self.state]

    @property
    def parameter_count(self) -> int:
        """The number of weights."""
        return sum(each.size for each in self.saved[: len(self.saved) - self.constants])

    @property
    def weights_name(self) -> str:
        """The file with the anchor as float32."""
        return "adapter_model.safetensors" if self.adapters else "model.safetensors"

    @property
    def total(self) -> int:
        """P, the length of the flat vector."""
        return self.tensors[-1].start + self.tensors[-1].size

    @property
    def schema_digest(self) -> bytes:
        """SHA-256 of the fixed layout of the tensors' names, shapes and scales."""
        pieces = [len(self.tensors).to_bytes(4, "big")]
        for tensor in self.tensors:
            name = tensor.name.encode()
            pieces += [len(name).to_bytes(2, "big"), bytes([len(tensor.shape)])]
            code = 128 + [*_TYPES].index(tensor.dtype) if tensor.dtype else tensor.fraction_bits
            pieces += [bytes([code]), name]
            pieces += [extent.to_bytes(8, "big") for extent in tensor.shape]
        return hash_of(b"SHOAL-SCHEMA\x01", b"".join(pieces))


def mesh_id_of(document: bytes) -> bytes:
    """The id of the mesh that a genesis document starts."""
    return hash_of(b"SHOAL-GENESIS\x01", document)


def parse_genesis(document: bytes) -> Genesis:
    """Parse a genesis document; raises Refused."""
    if document.count(b"{") + document.count(b"[") > GENESIS_PARTS_MAX:
        raise Refused("malformed-genesis", "genesis.json has too many lists and objects")
    try:
        content = json.loads(document)
        keys = sorted(bytes.fromhex(initial_member["id"]) for initial_member in content["founders"])
        genesis = Genesis(
            mesh_id=mesh_id_of(document),
            validators=tuple(keys),
            tensors=_parse_tensors(content["schema"]),
            model=content["model"],
            tokenizer={
                name: bytes.fromhex(digest) for name, digest in content["tokenizer"].items()
            },
            parameters=first_parameters(content["parameters"]),
            adapters=parse_adapters(content),
            privacy=_parse_privacy(content),
            constants=content.get("constant_tensors", 0),
            state=content.get("state_tensors", 0),
            origin=parse_origin(content.get("origin", ())),
            frozen=content.get("frozen_tensors", 0),
        )
        counts = (genesis.frozen, genesis.constants, genesis.state)
        sound = (
            content["format"] in (2, 3, 4, 5, 6, 7, 8)
            and (content["format"] >= 5 or (content["format"] == 4) == ("privacy" in content))
            and all(type(each) is int and each >= 0 for each in counts)
            and sum(counts) < len(genesis.tensors)
            and 1 <= len(keys) <= VALIDATORS_MAX
            and len(set(keys)) == len(keys)
            and {len(key) for key in keys} == {32}
            and all(
                (Path(name).name == name and name[0] != ".") or _MODULE_FILE.fullmatch(name)
                for name in genesis.tokenizer
            )
            and not any(name.lower() in OURS for name in genesis.tokenizer)
        )
    except (ValueError, KeyError, TypeError, AttributeError, IndexError, RecursionError) as error:
        raise Refused("malformed-genesis", f"genesis.json cannot be read: {error}") from None
    if not sound:
        raise Refused("malformed-genesis", "genesis.json is not a valid genesis")
    return genesis


def _parse_privacy(content: Any) -> tuple[float, float] | None:
    if "privacy" not in content or content["privacy"].get("mode") == "none":
        return None
    epsilon, delta = (float(content["privacy"][name]) for name in ("epsilon", "delta"))
    if not (0 < epsilon <= 100 and 0 < delta < 1):
        raise ValueError("the mesh's privacy.epsilon or privacy.delta is out of range")
    return epsilon, delta


def _parse_tensors(content: Any) -> tuple[Tensor, ...]:
    if not 1 <= len(content) <= TENSORS_MAX:
        raise ValueError(f"the model has {len(content)} tensors; expected 1 to {TENSORS_MAX}")
    tensors: list[Tensor] = []
    start = 0
    for entry in content:
        name, shape, dtype = entry["name"], tuple(entry["shape"]), entry.get("dtype", "")
        bits = 0 if dtype in _TYPES else entry["fraction_bits"]
        whole = all(type(number) is int for number in (*shape, bits))
        if not whole or len(shape) > 8 or not all(1 <= n <= PARAMETERS_MAX for n in shape):
            raise ValueError(f"tensor {name!r:.80} has an invalid shape")
        if not _NAME.fullmatch(name) or not 0 <= bits <= 30 or dtype not in ("", *_TYPES):
            raise ValueError(f"tensor {name!r:.80} has an invalid name or scale")
        tensors.append(Tensor(name, shape, bits, start, dtype))
        start += tensors[-1].size
    if start > PARAMETERS_MAX or len({tensor.name for tensor in tensors}) != len(tensors):
        raise ValueError("the model has too many parameters, or two tensors with the same name")
    return tuple(tensors)
