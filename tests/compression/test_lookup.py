"""The routines that handle several codes at a time agree with handling each by itself."""

import numpy as np
import pytest

from shoal.compression.layout import PIECE
from shoal.compression.lookup import looked_up
from shoal.compression.streams import codes_to_planes, planes_to_codes

CODES = np.random.default_rng(0).integers(4, size=17 * PIECE + 5, dtype=np.uint8)


@pytest.mark.parametrize("dtype", [np.int32, np.float32, np.int64])
@pytest.mark.parametrize("start", [0, 3])
@pytest.mark.parametrize("length", [0, 1, PIECE - 1, PIECE, 2 * PIECE + 1])
def test_each_code_in_a_range_gets_its_value_once(dtype, start, length):
    values, end = np.array([-9, -2, 3, 7], dtype), start + length
    found, expected = np.zeros((2, CODES.size), dtype)
    for piece, part in looked_up(values, CODES, start, end):
        found[piece] += part
    expected[start:end] = values[CODES[start:end]]
    assert np.array_equal(found, expected)


def test_the_bit_planes_of_a_long_delta_restore_its_codes():
    assert np.array_equal(planes_to_codes(*codes_to_planes(CODES), CODES.size), CODES)
