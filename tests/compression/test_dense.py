"""The dense frame of exact rounds, and blobs that are read on demand."""

import hashlib
import struct

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.compression.blob import LazyBytes, pieces_of, sha256_of, tail
from shoal.compression.dense import (
    PIECE_VALUES,
    WEIGHT_MAX,
    DenseFrame,
    dense_bytes,
    encode_dense,
    pieces,
)
from shoal.compression.frame import FrameError
from shoal.compression.layout import CHUNK, Layout
from shoal.compression.select import NonFiniteError

# Four chunks: a whole one, a short one, a scalar and a small tensor.
SMALL = Layout((CHUNK + 5, 1, 30))
LARGE = Layout((7, 2 * PIECE_VALUES + 11, 1, 300))
HEAD, VALUES = 10, 10 + 4 * 4
every_width = pytest.mark.parametrize("bits", [32, 16, 8])
seeded = settings(max_examples=40, deadline=None, derandomize=True, database=None)


def update_of(layout, scale=1.0):
    return np.float32(scale * np.random.default_rng(1).normal(size=layout.total))


def frame_of(bits, update=None, layout=SMALL, weight=3):
    update = update_of(layout) if update is None else update
    return encode_dense(update, layout, bits=bits, weight=weight)


def decoded(frame, bits, layout=SMALL):
    return np.concatenate([*DenseFrame(frame, layout, bits=bits)])


def lazy(data, reads):
    """The same bytes in the middle of a longer file."""

    def read(offset, count):
        reads.append(count)
        return (b"before" + data + b"after")[offset : offset + count]

    return LazyBytes(read, len(b"before"), len(data))


@every_width
@seeded
@given(exponents=st.lists(st.integers(-30, 30), min_size=4, max_size=4))
def test_each_chunk_keeps_its_precision_at_any_scale(bits, exponents):
    sizes = np.diff(SMALL.chunk_offsets)
    update = update_of(SMALL, np.repeat(10.0 ** np.array(exponents), sizes))
    largest = np.repeat(np.maximum.reduceat(abs(update), SMALL.chunk_offsets[:-1]), sizes)
    allowed = 0 if bits == 32 else 0.51 * np.float64(largest) / (2 ** (bits - 1) - 1)
    assert (abs(decoded(frame_of(bits, update), bits) - update) <= allowed).all()


@every_width
@pytest.mark.parametrize("value", [1e-45, 1e-42, 1e-38, 3e38])
def test_extreme_values_give_a_valid_frame(bits, value):
    found = decoded(frame_of(bits, np.full(SMALL.total, value, np.float32)), bits)
    assert np.allclose(found, value, rtol=0.01, atol=1e-40)


@every_width
@pytest.mark.parametrize("zeros", [slice(0), slice(CHUNK), slice(CHUNK + 5, None), slice(None)])
def test_chunks_of_zeros_have_no_values(bits, zeros):
    update = update_of(SMALL)
    update[zeros] = 0
    frame = frame_of(bits, update)
    assert len(frame) == dense_bytes(SMALL, bits) - len(update[zeros]) * bits // 8
    assert np.allclose(decoded(frame, bits), update, atol=0.02)
    assert not decoded(frame, bits)[zeros].any()


@pytest.mark.parametrize(("weight", "sent"), [(0, 0), (7, 7), (2**70, WEIGHT_MAX)])
def test_the_weight_is_kept_in_range(weight, sent):
    assert DenseFrame(frame_of(32, weight=weight), SMALL, bits=32).weight == sent


@every_width
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_values_that_are_not_finite_are_not_encoded(bits, value):
    update = update_of(SMALL)
    update[-1] = value
    with pytest.raises(NonFiniteError):
        frame_of(bits, update)


def changed(frame, at, form, value):
    return frame[:at] + struct.pack(form, value) + frame[at + struct.calcsize(form) :]


MALFORMED = {
    "empty": lambda frame: b"",
    "truncated scales": lambda frame: frame[: VALUES - 1],
    "truncated values": lambda frame: frame[:-1],
    "trailing byte": lambda frame: frame + b"\0",
    "another tag": lambda frame: b"U" + frame[1:],
    "another width": lambda frame: changed(frame, 1, "B", 4),
    "unknown basis": lambda frame: changed(frame, 2, "<Q", 4 << 56),
    "too much weight": lambda frame: changed(frame, 2, "<Q", WEIGHT_MAX + 1),
    "values without a scale": lambda frame: changed(frame, HEAD, "<f", 0),
    "negative scale": lambda frame: changed(frame, HEAD, "<f", -1),
    "scale of NaN": lambda frame: changed(frame, HEAD, "<f", np.nan),
    "infinite scale": lambda frame: changed(frame, HEAD, "<f", np.inf),
    "scale that overflows": lambda frame: changed(frame, HEAD, "<f", 3e38),
}


@every_width
@pytest.mark.parametrize("fault", MALFORMED)
def test_a_malformed_frame_is_refused(bits, fault):
    with pytest.raises(FrameError):
        decoded(MALFORMED[fault](frame_of(bits)), bits)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_value_that_is_not_finite_is_refused(value):
    with pytest.raises(FrameError, match="NaN or infinity"):
        decoded(changed(frame_of(32), VALUES, "<f", value), 32)


@seeded
@given(st.lists(st.sampled_from([1, CHUNK, CHUNK + 1, PIECE_VALUES, 99_999]), min_size=1))
def test_pieces_cover_the_vector_in_order(sizes):
    layout, end = Layout(tuple(sizes)), 0
    for piece in pieces(layout):
        assert piece.values.start == end == layout.chunk_offsets[piece.chunks.start]
        end = piece.values.stop
        assert 0 < piece.sizes.sum() == end - piece.values.start < PIECE_VALUES + CHUNK
    assert end == layout.total


@every_width
def test_a_lazy_frame_is_read_once_and_a_piece_at_a_time(bits):
    frame, reads = frame_of(bits, layout=LARGE), []
    assert np.array_equal(decoded(lazy(frame, reads), bits, LARGE), decoded(frame, bits, LARGE))
    assert sum(reads) == len(frame) > 1.5 * max(reads)


@seeded
@given(data=st.binary(max_size=20), start=st.integers(-25, 25), end=st.integers(-25, 25))
def test_a_lazy_blob_behaves_like_bytes(data, start, end):
    blob, offset = lazy(data, []), min(abs(start), len(data))
    assert (len(blob), blob[start:end]) == (len(data), data[start:end])
    assert tail(blob, offset)[:] == tail(data, offset) == data[offset:]
    assert b"".join(pieces_of(blob, 3)) == data
    assert sha256_of(blob) == sha256_of(data) == hashlib.sha256(data).digest()
