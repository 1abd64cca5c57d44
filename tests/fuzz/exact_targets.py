"""The frames of exact rounds: dense updates, and the messages of secure aggregation."""

import random

import numpy as np

from shoal.aggregation.sliced import messages
from shoal.aggregation.sliced.messages import parse
from shoal.aggregation.sums.member import Masker
from shoal.aggregation.sums.messages import Keys, Update, parse_wide_message
from shoal.aggregation.sums.ring import WIDE
from shoal.aggregation.sums.wide import Mean, quantize
from shoal.compression.dense import TYPES, DenseFrame, encode_dense, whole
from shoal.compression.frame import FrameError
from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import DeltaError
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema
from tests.gossip.builders import member

SCHEMA = ModelSchema(tuple(TensorSchema(f"t{size}", (size,), dtype=FLOAT32) for size in (9, 1, 4)))
# The scalar is a chunk of zeros.
UPDATE = np.arange(-9, 5, dtype=np.float32)
FULL = np.arange(9, 14)


def dense(data: bytes) -> None:
    """A dense update, in a mesh of each width."""
    for bits in TYPES:
        try:
            values = np.concatenate([*DenseFrame(data, SCHEMA.layout, bits=bits)])
        except FrameError:
            continue
        assert values.shape == UPDATE.shape and values.dtype == np.float32
        assert np.isfinite(values).all()


def dense_seeds() -> list[bytes]:
    """One of each width."""
    return [encode_dense(UPDATE, SCHEMA.layout, bits=bits, weight=5) for bits in TYPES]


def wide(data: bytes) -> None:
    """Keys or a masked update. Any words are a sum with a finite mean."""
    try:
        message = parse_wide_message(data, SCHEMA, len(FULL))
    except DeltaError:
        return
    if isinstance(message, Keys):
        assert message.to_bytes() == data
        return
    assert Update(WIDE, message.quantized, message.basis).to_bytes() == data
    mean = Mean([message.quantized], Anchor.zeros(SCHEMA), FULL)
    assert np.isfinite(mean.of(whole(SCHEMA.layout))).all()


def wide_seeds() -> list[bytes]:
    """One of each kind."""
    masker = Masker(member(1), draw=random.Random(1).randbytes, shared_with=lambda other: other)
    words = quantize(UPDATE, 5, Anchor.zeros(SCHEMA), FULL)
    keys = masker.keys(1, map(member, (1, 2, 3)), None)
    return [keys.to_bytes(), Update(WIDE, words, 3).to_bytes()]


def sliced(data: bytes) -> None:
    """A message of a sliced round, or its keys."""
    try:
        is_keys = data[:1] == b"K"
        found = parse_wide_message(data, SCHEMA, 0, is_sliced=True) if is_keys else parse(data)
    except DeltaError:
        return
    # A proof may list a place twice.
    assert found.to_bytes() == data or isinstance(found, messages.PairKeys)


def sliced_seeds() -> list[bytes]:
    """One of each kind."""
    masker = Masker(member(1), draw=random.Random(1).randbytes, shared_with=lambda other: other)
    every = (
        masker.keys(1, map(member, (1, 2, 3)), None, ask=7),
        messages.Head(1, 5, [bytes(32)] * 3),
        messages.Head(1, 5, [bytes(32)] * 3, 9, bytes(72)),
        messages.Whole(1, 5, b"", 0, bytes(72)),
        messages.SliceSum(bytes(32), b"\1\0\1", bytes(8)),
        messages.Whole(1, 5, bytes(8)),
        messages.Repair(1, 5, bytes(8)),
        messages.Statement(3, bytes(16)),
        messages.Evidence(9, [0, 1, 2]),
        messages.PairKeys({2: bytes(32)}),
        messages.Lost(),
    )
    return [each.to_bytes() for each in every]
