"""In synchronous rounds, a member waits for the others' deltas, but only for a limited time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.aggregation.weighting.barrier import ABSENT_WAITS, Barrier

ME, OTHER, THIRD = b"me", b"other", b"third"
LIMIT_S = 10.0


def wait_s(barrier, pending, began_s=0.0, now_s=None):
    now_s = began_s if now_s is None else now_s
    return barrier.wait_s(pending, limit_s=LIMIT_S, began_s=began_s, now_s=now_s)


@pytest.mark.parametrize(
    ("pending", "expected"),
    [
        ({ME: 3, OTHER: 3, THIRD: 3}, 0),
        ({ME: 3, OTHER: 4, THIRD: 3}, 0),
        ({ME: 3, OTHER: 4, THIRD: 2}, LIMIT_S),
        ({ME: 3, OTHER: 0}, LIMIT_S),
        ({ME: 3}, 0),
        ({OTHER: 0}, 0),
    ],
)
def test_a_member_waits_while_another_has_fewer_deltas(pending, expected):
    assert wait_s(Barrier(ME), pending) == expected


@pytest.mark.parametrize(("now_s", "expected"), [(104, 6), (110, 0), (111, 0)])
def test_deltas_of_a_member_that_stays_behind_do_not_extend_the_wait(now_s, expected):
    barrier = Barrier(ME)
    barrier.heard(OTHER, now_s)
    assert wait_s(barrier, {ME: 9, OTHER: 1}, 100, now_s) == expected


def test_a_silent_member_is_not_waited_for_until_it_returns():
    barrier, pending, absent_s = Barrier(ME), {ME: 5, OTHER: 0}, ABSENT_WAITS * LIMIT_S
    assert wait_s(barrier, pending, 1000) == wait_s(barrier, pending, 999 + absent_s) == LIMIT_S
    assert wait_s(barrier, pending, 1000 + absent_s) == 0
    barrier.heard(OTHER, 2000)
    assert wait_s(barrier, pending, 2001) == LIMIT_S


@given(st.lists(st.integers(0, 9), min_size=1, max_size=6))
def test_members_that_start_from_any_counts_catch_up_without_a_timeout(counts):
    pending = {bytes([index]): count for index, count in enumerate(counts)}
    barriers = {member: Barrier(member) for member in pending}
    for _ in range(max(counts) - min(counts)):
        ready = [member for member, each in barriers.items() if not wait_s(each, pending)]
        pending |= {member: pending[member] + 1 for member in ready}
    assert {*pending.values()} == {max(counts)}
