"""The routines that handle several codes at a time agree with handling each by itself."""

import numpy as np
import pytest

from shoal.compression.counts import count_codes
from shoal.compression.layout import PIECE
from shoal.compression.lookup import looked_up
from shoal.compression.streams import codes_to_planes, planes_to_codes

CODES = np.random.default_rng(0).integers(4, size=17 * PIECE + 5, dtype=np.uint8)
SIZES = [
    [1],
    [PIECE - 1, PIECE, 3, 2 * PIECE + 1, 2 * PIECE],
    [64, 128, 63, 1, 1, 63],
    [3] * 20_000,
    [4608, 1536, 12288] * 9,
    [4608, 1535, 12288, PIECE + 4, 4096, 4096],
]


def codes_and_tensors(sizes):
    return CODES[: sum(sizes)], np.repeat(np.arange(len(sizes)), sizes)


@pytest.mark.parametrize("dtype", [np.int32, np.float32, np.int64])
@pytest.mark.parametrize("sizes", SIZES)
def test_each_code_gets_the_value_of_its_tensor_once(dtype, sizes):
    codes, tensors = codes_and_tensors(sizes)
    table = 1 + np.arange(4 * len(sizes), dtype=dtype).reshape(-1, 4)
    found = np.zeros(codes.size, dtype)
    for piece, part in looked_up(table, codes, np.array(sizes)):
        assert part.size <= PIECE
        found[piece] += part
    assert np.array_equal(found, table[tensors, codes])


@pytest.mark.parametrize("sizes", SIZES)
def test_each_code_is_counted_for_its_tensor(sizes):
    codes, tensors = codes_and_tensors(sizes)
    expected = np.bincount(4 * tensors + codes, minlength=4 * len(sizes))
    assert np.array_equal(count_codes(codes, np.array(sizes)), expected.reshape(-1, 4))


def test_the_bit_planes_of_a_long_delta_restore_its_codes():
    assert np.array_equal(planes_to_codes(*codes_to_planes(CODES), CODES.size), CODES)
