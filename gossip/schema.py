"""The model's tensors: their names, shapes and fixed-point scales.

Every member must split the flat parameter vector at the same places and read its integers in the
same scale, so the schema is part of the genesis and its digest is bound into every Merkle root of
the anchor. A tensor's value is its int32 divided by 2 ** fraction_bits.
"""

import hashlib
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from struct import pack
from typing import Any, NamedTuple

from shoal.compression.layout import Layout
from shoal.gossip.errors import GossipError

# Together with MEMBERS_MAX of delta_terms.py, keeps the terms of a height below 64 KiB.
TENSORS_MAX = 2048
RANK_MAX = 8
PARAMETERS_MAX = 1 << 36
FRACTION_BITS_MAX = 30
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.\-]{0,199}")
DOMAIN = b"SHOAL-SCHEMA\x01"

# An anchor's values stay within +-2^30 (anchor.py), so 24 fraction bits reach 64 and 22 reach 256.
# Weights grow during training, and a tensor that outgrows its scale ends the mesh, so the scale
# allows growth by a factor of 16, or 4 where weights are large (docs/adr/0003).
FRACTION_BITS_BELOW = {4.0: 24, 64.0: 22, 256.0: 20, 1024.0: 18}


def choose_fraction_bits(max_abs: float, *, is_frozen: bool = False) -> int:
    """Return the scale for a tensor whose largest magnitude is `max_abs`.

    Raises ValueError if the magnitude is not finite or does not fit.
    """
    for below, bits in FRACTION_BITS_BELOW.items():
        if max_abs < below:
            return bits
    if is_frozen and max_abs < 2**FRACTION_BITS_MAX:
        # It does not grow. A regression model's output layer has the scale of its targets.
        return FRACTION_BITS_MAX - int(max_abs).bit_length()
    raise ValueError(
        f"a weight of magnitude {max_abs:.4g} is too large for the fixed-point shared model; "
        f"weights must be below {below:.0f}"
    )


class ScaleRun(NamedTuple):
    """Neighbouring tensors with one scale: flat positions start to end, exclusive."""

    start: int
    end: int
    fraction_bits: int


@dataclass(frozen=True, slots=True)
class TensorSchema:
    """One tensor: its name in the model, its shape, its fixed-point scale."""

    name: str
    shape: tuple[int, ...]
    fraction_bits: int

    def __post_init__(self) -> None:
        if not NAME.fullmatch(self.name):
            raise GossipError("bad-schema", f"{self.name[:80]!r} is not a valid tensor name")
        if len(self.shape) > RANK_MAX or not all(1 <= d <= PARAMETERS_MAX for d in self.shape):
            raise GossipError("bad-schema", f"tensor {self.name} has an unsupported shape")
        if not 0 <= self.fraction_bits <= FRACTION_BITS_MAX:
            raise GossipError(
                "bad-schema", f"the number of fraction bits of tensor {self.name} is out of range"
            )

    @property
    def size(self) -> int:
        """Number of elements; a scalar has one."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class ModelSchema:
    """All tensors of the model, in the order of the flat vector.

    frozen: the number of tensors at the end that no delta changes. They are part of the anchor, so
    that a checkpoint is a complete model, but not of deltas, residuals or aggregation parameters.
    """

    tensors: tuple[TensorSchema, ...]
    frozen: int = 0

    def __post_init__(self) -> None:
        if type(self.frozen) is not int or not 0 <= self.frozen < max(1, len(self.tensors)):
            raise GossipError("bad-schema", "the number of frozen tensors is out of range")
        if not 1 <= len(self.tensors) <= TENSORS_MAX:
            raise GossipError(
                "bad-schema",
                f"the model has {len(self.tensors)} tensors; 1 to {TENSORS_MAX} are supported",
            )
        if len({tensor.name for tensor in self.tensors}) != len(self.tensors):
            raise GossipError("bad-schema", "two tensors of the model have the same name")
        if sum(tensor.size for tensor in self.tensors) > PARAMETERS_MAX:
            raise GossipError(
                "bad-schema", f"the model has more than {PARAMETERS_MAX:,} parameters"
            )

    @cached_property
    def trainable(self) -> "ModelSchema":
        """The tensors that deltas change, which are at the start of the flat vector."""
        return ModelSchema(self.tensors[: -self.frozen]) if self.frozen else self

    @cached_property
    def layout(self) -> Layout:
        """The position of each tensor in the flat vector, as the codec needs it."""
        return Layout(tuple(tensor.size for tensor in self.tensors))

    @cached_property
    def scale_runs(self) -> tuple[ScaleRun, ...]:
        """The flat vector, split into the fewest runs of equal scale."""
        offsets = self.layout.offsets.tolist()
        runs = []
        first = 0
        for bits, group in groupby(tensor.fraction_bits for tensor in self.tensors):
            last = first + len(list(group))
            runs.append(ScaleRun(offsets[first], offsets[last], bits))
            first = last
        return tuple(runs)

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of the schema's canonical encoding, 32 bytes."""
        pieces = [DOMAIN, pack(">I", len(self.tensors))]
        for tensor in self.tensors:
            name = tensor.name.encode()
            pieces.append(pack(">HBB", len(name), len(tensor.shape), tensor.fraction_bits))
            pieces.append(name)
            pieces.append(pack(f">{len(tensor.shape)}Q", *tensor.shape))
        return hashlib.sha256(b"".join(pieces)).digest()

    def to_json(self) -> list[dict[str, Any]]:
        """The JSON form that `from_json` reads."""
        return [
            {"name": t.name, "shape": list(t.shape), "fraction_bits": t.fraction_bits}
            for t in self.tensors
        ]

    @classmethod
    def from_json(cls, content: object) -> "ModelSchema":
        """Build a schema from an untrusted parsed JSON list; raises GossipError("bad-schema")."""
        if not isinstance(content, Sequence) or not 1 <= len(content) <= TENSORS_MAX:
            raise GossipError(
                "bad-schema", f"the schema must be a list of 1 to {TENSORS_MAX} tensors"
            )
        return cls(tuple(_parse_tensor(entry) for entry in content))


def _parse_tensor(entry: object) -> TensorSchema:
    if not isinstance(entry, dict) or set(entry) != {"name", "shape", "fraction_bits"}:
        raise GossipError(
            "bad-schema", "each tensor must have exactly the keys name, shape and fraction_bits"
        )
    name, shape, fraction_bits = entry["name"], entry["shape"], entry["fraction_bits"]
    if not isinstance(name, str) or not isinstance(shape, list) or len(shape) > RANK_MAX:
        raise GossipError("bad-schema", "a tensor's name or shape has the wrong type")
    # bool is a subclass of int, but JSON's `true` is not a dimension.
    if not all(type(number) is int for number in (*shape, fraction_bits)):
        raise GossipError(
            "bad-schema", f"the shape and fraction bits of tensor {name[:80]!r} must be integers"
        )
    return TensorSchema(name, tuple(shape), fraction_bits)
