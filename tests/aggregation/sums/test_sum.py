"""The one sum: masks cancel in the total of all members, and in nothing less."""

import hashlib
from fractions import Fraction
from functools import partial
from itertools import combinations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.aggregation.sums import fixed_point
from shoal.aggregation.sums.ciphers import KeyStream
from shoal.aggregation.sums.sum import PIECE_BYTES, Mask, Sum, added, masked

MEMBERS = [bytes([each]) * 32 for each in (3, 1, 4, 2)]


def secret(*both):
    return hashlib.sha256(b"".join(sorted(both))).digest()


def summands(this, words):
    return {me: this.summand(me, words[me], partial(secret, me)) for me in this.members}


def test_masks_cancel_only_in_the_total():
    numbers, this = np.random.default_rng(0), Sum(b"label", MEMBERS)
    words = {
        me: (numbers.integers(0, 9, 50, np.uint64), fixed_point.encode([me[0] / 4, -1e30]))
        for me in MEMBERS
    }
    sent = summands(this, words)
    counts, reals = this.total(sent.__getitem__)
    assert (counts == sum(each[0] for each in words.values())).all()
    assert fixed_point.decode(reals) == [Fraction(10, 4), Fraction(-4e30)]
    for some in (each for size in (1, 2, 3) for each in combinations(MEMBERS, size)):
        assert added(sent[each] for each in some)[0].min() > 1 << 32
    other = summands(Sum(b"other", MEMBERS), words)
    assert not (other[MEMBERS[0]][0] == sent[MEMBERS[0]][0]).any()


def test_a_mask_is_one_stream_over_all_lanes():
    """Stored sums are unmasked this way, so it must never change."""
    words = np.zeros(3, np.uint32), np.zeros(PIECE_BYTES // 8 + 5, np.uint64), bytes(41)
    found = b"".join(masked(words, [Mask(bytes(32), 1)]))
    assert found == KeyStream(bytes(32)).read(len(found))
    assert found[:8].hex() == "76b8e0ada0f13d90", "RFC 8439, appendix A.1"
    assert not words[1].any()


def test_summands_of_different_sizes_are_refused():
    for other in (np.zeros(1, np.uint8), bytes(2)), (np.zeros(2, np.uint8), bytes(1)):
        with pytest.raises(ValueError, match="differ in size"):
            added([(np.zeros(2, np.uint8), bytes(2)), other])


@settings(max_examples=50, deadline=None, derandomize=True, database=None)
@given(
    st.lists(
        st.tuples(*[st.floats(allow_nan=False, allow_infinity=False, width=32)] * 3),
        min_size=1,
        max_size=16,
    )
)
def test_sums_of_float32_values_are_exact(rows):
    (total,) = added((fixed_point.encode(row, 1 << 40),) for row in rows)
    columns = zip(*rows, strict=True)
    assert fixed_point.decode(total) == [sum(map(Fraction, each)) * (1 << 40) for each in columns]


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e54, -1e54])
def test_a_number_out_of_range_is_refused(value):
    with pytest.raises((OverflowError, ValueError)):
        fixed_point.encode([value])
