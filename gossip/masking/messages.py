"""The two messages of masked sums, which travel as the frames of signed deltas.

    keys    "K" | plan u8 | mask key[32] | print of the seed[32]
            | n u8 | n * (sealed shares[82] | fingerprints of both[2 * 16])
            | m u8 | m * (place u8 | share[33])
    update  "U" | width u8 | T * magnitude u32le | P values of `width` bits

A member sends its keys right after each checkpoint, and its update once it has trained. The shares
in clear open the sum of the round before.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple, TypeAlias

import numpy as np

from shoal.gossip.errors import DeltaError
from shoal.gossip.masking.ciphers import KEY_BYTES, TAG_BYTES, is_sound
from shoal.gossip.masking.ring import QuantizedUpdate, pack, packed_bytes, unpack, width_for
from shoal.gossip.masking.shares import SHARE_BYTES
from shoal.gossip.schema import ModelSchema

GROUP_MAX = 16
SEALED_BYTES = 2 * SHARE_BYTES + TAG_BYTES
PRINT_BYTES = 16
_HEAD = Struct(f">cB{KEY_BYTES}s32sB")
_DEALT = Struct(f">{SEALED_BYTES}s{PRINT_BYTES}s{PRINT_BYTES}s")
_REVEALED = Struct(f">B{SHARE_BYTES}s")
_KEYS, _UPDATE = b"K", b"U"
KEYS_BYTES_MAX = _HEAD.size + 1 + GROUP_MAX * (_DEALT.size + _REVEALED.size)


class RoundIntent(IntEnum):
    """What a member will do about the round in progress."""

    FOLLOW = 0  # nothing, nor later: it does not train
    WAIT = 1  # nothing, since it has no mask for it, but it trains for a later one
    SEND = 2  # say its update


class Dealt(NamedTuple):
    """What a member deals to one other: the shares of its mask key and of its own mask's seed,
    sealed for that one, and the beginnings of their fingerprints."""

    sealed: bytes
    of_key: bytes
    of_seed: bytes


@dataclass(frozen=True, slots=True)
class Keys:
    """mask_key: public, for the next round; seed_print: fingerprint of the seed; dealt: to each
    member of the group, in its order; told: shares that open the round before, by the place of
    whose secret it is."""

    plan: RoundIntent
    mask_key: bytes
    seed_print: bytes
    dealt: tuple[Dealt, ...]
    revealed: dict[int, bytes]

    def to_bytes(self) -> bytes:
        """The frame."""
        return b"".join(
            (
                _HEAD.pack(_KEYS, self.plan, self.mask_key, self.seed_print, len(self.dealt)),
                *(_DEALT.pack(*each) for each in self.dealt),
                bytes([len(self.revealed)]),
                *(_REVEALED.pack(place, share) for place, share in sorted(self.revealed.items())),
            )
        )


@dataclass(frozen=True, slots=True, eq=False)
class Update:
    """A masked update; width: bits of each value."""

    width: int
    quantized: QuantizedUpdate

    def to_bytes(self) -> bytes:
        """The frame."""
        magnitudes = self.quantized.magnitudes.astype("<u4").tobytes()
        return _UPDATE + bytes([self.width]) + magnitudes + pack(self.quantized.levels, self.width)


Message: TypeAlias = Keys | Update


def frame_bytes_max(schema: ModelSchema) -> int:
    """The longest frame in a mesh with masked sums."""
    values = packed_bytes(schema.layout.total, width_for(GROUP_MAX))
    return max(KEYS_BYTES_MAX, 2 + 4 * len(schema.tensors) + values)


def is_update(frame: bytes) -> bool:
    """Whether a frame says that it is an update."""
    return frame[:1] == _UPDATE


def parse_message(frame: bytes, schema: ModelSchema) -> Message:
    """Decode a frame of any origin; raises DeltaError("bad-frame")."""
    if is_update(frame):
        return _parse_update(frame, schema)
    if frame[:1] == _KEYS:
        return _parse_keys(frame)
    raise DeltaError("bad-frame", "neither keys nor an update")


def _parse_update(frame: bytes, schema: ModelSchema) -> Update:
    width, parameters = frame[1] if len(frame) > 1 else 0, schema.layout.total
    start = 2 + 4 * len(schema.tensors)
    if not 1 <= width <= width_for(GROUP_MAX):
        raise DeltaError("bad-frame", f"values of {width} bits")
    if len(frame) != start + packed_bytes(parameters, width):
        raise DeltaError("bad-frame", f"{len(frame)} bytes for {parameters} parameters")
    magnitudes = np.frombuffer(frame[2:start], dtype="<u4").astype(np.uint32)
    return Update(width, QuantizedUpdate(unpack(frame[start:], parameters, width), magnitudes))


def _parse_keys(frame: bytes) -> Keys:
    if len(frame) <= _HEAD.size:
        raise DeltaError("bad-frame", "truncated keys")
    _, plan, mask_key, seed_print, dealt = _HEAD.unpack_from(frame)
    end = _HEAD.size + dealt * _DEALT.size
    revealed = frame[end] if dealt <= GROUP_MAX and end < len(frame) else GROUP_MAX + 1
    if revealed > GROUP_MAX or len(frame) != end + 1 + revealed * _REVEALED.size:
        raise DeltaError("bad-frame", f"{len(frame)} bytes of keys")
    if plan > max(RoundIntent):
        raise DeltaError("bad-frame", f"plan {plan}")
    if not is_sound(mask_key):
        raise DeltaError("bad-frame", "no keys can be agreed on with its mask key")
    shares = list(_REVEALED.iter_unpack(frame[end + 1 :]))
    places = [place for place, _ in shares]
    if places != sorted(set(places)) or any(place >= GROUP_MAX for place in places):
        raise DeltaError("bad-frame", "shares out of order")
    return Keys(
        plan=RoundIntent(plan),
        mask_key=mask_key,
        seed_print=seed_print,
        dealt=tuple(Dealt(*each) for each in _DEALT.iter_unpack(frame[_HEAD.size : end])),
        revealed=dict(shares),
    )
