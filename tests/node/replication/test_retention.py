"""What is kept, what may go, and that many nodes deciding alone never lose a piece."""

import hashlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.node.common.token_bucket import TokenBucket
from shoal.node.replication.retention import Retention, keepers, outranking

R = 3


def member(number: int) -> bytes:
    return hashlib.sha256(f"member {number}".encode()).digest()


MEMBERS = [member(number) for number in range(8)]


@pytest.mark.parametrize(
    ("newest", "whole_from", "archived"),
    [
        (0, 1, []),
        (1, 1, []),
        (11, 10, []),
        (12, 11, [10]),
        (45, 44, [20, 30, 40]),
    ],
)
def test_which_heights_are_kept(newest: int, whole_from: int, archived: list[int]) -> None:
    retention = Retention(keep_whole=2, keep_every=10, archived_max=3)
    assert retention.whole_from(newest) == whole_from
    assert retention.archived(newest) == archived
    kept = {height for height in range(1, newest + 1) if retention.keeps(height, newest)}
    assert kept == {*archived, *range(whole_from, newest + 1)}


def test_pinned_heights_stay_beyond_the_cap_once_they_are_old() -> None:
    retention = Retention(archived_max=1, pinned=frozenset({3, 44, 90}))
    assert retention.archived(45) == [3, 40], "44 is whole and 90 does not exist yet"


def test_the_members_that_rank_first_differ_by_height() -> None:
    assert len({keepers(height, MEMBERS)[0] for height in range(10, 1000, 10)}) == len(MEMBERS)
    for place, me in enumerate(ranked := keepers(10, MEMBERS)):
        assert outranking(me, 10, MEMBERS) == ranked[:place]
    assert outranking(member(99), 10, MEMBERS) == ranked, "it is no member yet"


@settings(max_examples=60, deadline=None)
@given(
    has=st.sets(st.sampled_from(MEMBERS), min_size=1),
    changes=st.lists(st.tuples(st.booleans(), st.sampled_from(MEMBERS)), max_size=6),
)
def test_however_members_come_and_go_the_last_r_copies_are_never_dropped(has, changes) -> None:
    """All look at the same moment and all act on what they saw: the worst there is."""
    present = set(MEMBERS)
    for joins, who in [(True, MEMBERS[0]), *changes]:
        (present.add if joins else present.discard)(who)
        seen = has & present
        has -= {me for me in seen if len(seen.intersection(outranking(me, 10, present))) >= R}
        assert len(has & present) >= min(R, len(seen))


def test_a_bucket_lets_one_second_through_at_once_and_then_the_rate() -> None:
    bucket = TokenBucket(100)
    assert bucket.take(100, now=0) == 0
    assert bucket.take(50, now=0) == pytest.approx(0.5)
    assert bucket.take(100, now=1) == pytest.approx(0.5)
    assert bucket.take(100, now=99) == 0, "a long pause earns one second and no more"
    assert bucket.take(100, now=99) == pytest.approx(1.0)
