"""Both count sketches are linear and unbiased, and show the errors that are hardest to find."""

import numpy as np
import pytest

from shoal.aggregation.sliced.sketch import (
    BUCKETS,
    CELLS,
    ROWS,
    Hashed,
    Rotated,
    decode_cells,
    encode_cells,
    signed,
    squared_norm,
)

SIZE = 70_001
both = pytest.mark.parametrize("kind", [Hashed, Rotated])


@both
@pytest.mark.parametrize(("words", "cells"), [("i1", "u4"), ("i2", "u4"), ("i4", "u8")])
def test_sketches_add_up_even_at_the_ends_of_the_range(kind, words, cells):
    half, sketch = np.iinfo(words).min // 2, kind(bytes(32))
    one, other = np.random.default_rng(0).choice([half, 0, -half - 1], (2, SIZE)).astype(words)
    total = sketch.of(one + other, cells)
    assert np.array_equal(sketch.of(one, cells) + sketch.of(other, cells), total)
    assert squared_norm(total) == pytest.approx(np.square(np.float64(one + other)).sum(), rel=0.1)
    assert np.array_equal(decode_cells(encode_cells(total), total.dtype), total)


@both
def test_the_transpose_gives_inner_products(kind):
    numbers, sketch = np.random.default_rng(1), kind(bytes(32))
    words, cells = numbers.normal(size=SIZE), numbers.normal(size=CELLS)
    expected = sketch.of(words) @ cells / ROWS
    assert sketch.transposed(cells, SIZE) @ words == pytest.approx(expected, rel=1e-4)
    back = sketch.transposed(sketch.of(words), SIZE)
    assert back @ words == pytest.approx(words @ words, rel=0.05)


@both
@pytest.mark.parametrize("period", [1, 2, BUCKETS // 2, BUCKETS])
def test_top_bits_in_a_regular_pattern_do_not_cancel(kind, period):
    error = np.zeros(2 * BUCKETS, np.int8)
    error[::period] = -128
    sketches = (signed(kind(bytes([seed]) * 32).of(error, "u4")) for seed in range(50))
    rows = np.concatenate([each.reshape(ROWS, BUCKETS).any(axis=1) for each in sketches])
    assert rows.sum() >= len(rows) - 1
