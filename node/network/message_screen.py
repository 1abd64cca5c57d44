"""Validate the structure of a protobuf message on its bytes, before protobuf creates objects.

Four MiB of empty submessages become two million objects, which takes seconds and hundreds of MiB
before any check of the parsed message can run. So the bytes are scanned first. The scan stops at
the first unknown field, duplicate of a singular field, item beyond a limit, or length beyond the
end; it takes constant time per field.

The structure comes from the message's descriptor, so it always matches the schema; limits for
repeated fields are given separately.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from shoal.node.common.errors import PeerError

_VARINT, _FIXED64, _LENGTH = 0, 1, 2
_WIRE_TYPES = {
    FieldDescriptor.TYPE_DOUBLE: _FIXED64,
    FieldDescriptor.TYPE_FIXED64: _FIXED64,
    FieldDescriptor.TYPE_UINT32: _VARINT,
    FieldDescriptor.TYPE_UINT64: _VARINT,
    FieldDescriptor.TYPE_BOOL: _VARINT,
    FieldDescriptor.TYPE_STRING: _LENGTH,
    FieldDescriptor.TYPE_BYTES: _LENGTH,
    FieldDescriptor.TYPE_MESSAGE: _LENGTH,
}
# A 64-bit varint has at most ten bytes.
_VARINT_BYTES_MAX = 10


@dataclass(frozen=True, slots=True)
class _Rule:
    """slot: shared by the fields of a oneof, which are counted together; limit: maximum count;
    inside: the structure of a submessage."""

    slot: int
    limit: int
    wire_type: int
    inside: _Shape | None


@dataclass(frozen=True, slots=True)
class _Shape:
    """A message type and the rule for each tag. No message contains its own type, so the schema
    bounds the depth.

    unknown_max: number of unknown fields allowed.
    """

    name: str
    unknown_max: int
    rules: dict[int, _Rule] = field(default_factory=dict)


def _shape_of(descriptor: Descriptor, counts: Mapping[str, int], unknown_max: int) -> _Shape:
    shape = _Shape(descriptor.name, unknown_max)
    for one in descriptor.fields:
        wire_type = _WIRE_TYPES[one.type]
        limit = counts[f"{descriptor.name}.{one.name}"] if one.is_repeated else 1
        oneof = one.containing_oneof
        slot = one.number if oneof is None else oneof.fields[0].number
        inside = None
        if one.message_type is not None:
            inside = _shape_of(one.message_type, counts, unknown_max)
        shape.rules[one.number << 3 | wire_type] = _Rule(slot, limit, wire_type, inside)
    return shape


class Screen[M: Message]:
    """Validates and parses one type of message from a peer."""

    def __init__(
        self,
        kind: type[M],
        *,
        bytes_max: int,
        counts: Mapping[str, int] | None = None,
        unknown_max: int = 0,
    ) -> None:
        """counts: maximum count of each repeated field, as "Message.field".

        unknown_max: above 0 only where a newer node may reply to an older command. Raises KeyError
        if a repeated field is missing in `counts`.
        """
        self.bytes_max = bytes_max
        self._parse = kind.FromString
        descriptor: Any = kind.DESCRIPTOR
        self.descriptor: Descriptor = descriptor
        self._shape = _shape_of(descriptor, counts or {}, unknown_max)

    def read(self, data: bytes) -> M:
        """Parse a message; raises PeerError."""
        if len(data) > self.bytes_max:
            raise PeerError(
                "oversized",
                f"a {self._shape.name} message of {len(data)} bytes exceeds the limit of "
                f"{self.bytes_max}",
            )
        _walk(data, 0, len(data), self._shape)
        try:
            return self._parse(data)
        except DecodeError:
            raise PeerError(
                "malformed-message", f"the data is not a valid {self._shape.name} message"
            ) from None

    def receive(self, data: bytes) -> M | PeerError:
        """Like `read`, but returns the error: gRPC would log or drop an exception of its
        deserialiser. `sound` raises it."""
        try:
            return self.read(data)
        except PeerError as error:
            error.size = len(data)
            return error


def sound[M: Message](received: M | PeerError) -> M:
    """Return a message from `receive`, or raise its PeerError."""
    if isinstance(received, PeerError):
        raise received
    return received


def require(condition: bool, what: str) -> None:
    """Raise PeerError("malformed-message") with `what` unless the condition holds."""
    if not condition:
        raise PeerError("malformed-message", what)


def _walk(data: bytes, at: int, end: int, shape: _Shape) -> None:
    rules = shape.rules
    seen: dict[int, int] = {}
    while at < end:
        tag = data[at]
        at += 1
        if tag >= 0x80:
            tag, at = _varint(data, at - 1, end)
        rule = rules.get(tag)
        if rule is None:
            if tag & 7 not in (_VARINT, _FIXED64, _LENGTH) or not shape.unknown_max:
                raise PeerError("unknown-field", f"{shape.name} has no field {tag >> 3}")
            rule = _Rule(0, shape.unknown_max, tag & 7, None)
        count = seen[rule.slot] = seen.get(rule.slot, 0) + 1
        if count > rule.limit:
            raise PeerError("too-many-fields", f"field {tag >> 3} of {shape.name} occurs too often")
        if rule.wire_type == _LENGTH:
            if at < end and data[at] < 0x80:
                size, at = data[at], at + 1
            else:
                size, at = _varint(data, at, end)
            stop = at + size
            if stop > end:
                raise PeerError(
                    "malformed-message",
                    f"a field of {shape.name} extends past the end of the message",
                )
            if rule.inside is not None:
                _walk(data, at, stop, rule.inside)
            at = stop
        elif rule.wire_type == _VARINT:
            _, at = _varint(data, at, end)
        else:
            at += 8
    if at > end:
        raise PeerError("malformed-message", f"{shape.name} is truncated")


def _varint(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Decode an unsigned varint; returns it and the position after it."""
    value = shift = 0
    while at < end:
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7
        if shift == 7 * _VARINT_BYTES_MAX:
            break
    raise PeerError(
        "malformed-message", "an integer (protobuf varint) in the peer's message is incomplete"
    )
