"""Members with a full activation cache do not use up a run while others fill theirs."""

import heapq
import math

from shoal.gossip.weighting.first_epoch import ABSENT_S, FirstEpoch

ROUND = 20
ME, OTHER = b"me", b"other"
UNCACHED_S, CACHED_S = 8.0, 0.5


def simulate(shards, *, length, uncached_s=None, cached_s=CACHED_S, waits=True):
    """Return each member's tokens when the run ends, and the time that it took."""
    members = {bytes([index]): size for index, size in enumerate(shards)}
    slow = dict(zip(members, uncached_s or [UNCACHED_S] * len(shards), strict=True))
    views = {member: FirstEpoch(member) for member in members}
    read, running = dict.fromkeys(members, 0), dict.fromkeys(members, 0.0)
    events, now = [(0.0, member) for member in members], 0.0
    while sum(read.values()) < length:
        now, member = heapq.heappop(events)
        if seconds := running[member]:
            read[member] += ROUND
            views[member].finished(ROUND, seconds)
            for view in views.values():
                view.heard(member, ROUND, now)
        views[member].set_members(members, now)
        if waits and (wait_s := views[member].wait_s(now)) > 1e-9:
            running[member] = 0.0
            heapq.heappush(events, (now + min(wait_s, 0.1), member))
            continue
        views[member].ordered(ROUND, now)
        is_cached = cached_s and read[member] >= members[member]
        running[member] = cached_s if is_cached else slow[member]
        heapq.heappush(events, (now + running[member], member))
    return [*read.values()], now


def test_a_large_member_reads_all_its_data_before_small_ones_end_the_run():
    shards = [1000, 60, 60, 60]
    unpaced, _ = simulate(shards, length=8 * sum(shards), waits=False)
    assert unpaced[0] < 300
    read, _ = simulate(shards, length=8 * sum(shards))
    assert min(read) > 1000
    assert max(read) < 1.1 * min(read)


def test_the_cache_speeds_up_the_run_once_all_have_filled_theirs():
    _, seconds = simulate([100, 60, 60, 60], length=4000)
    assert seconds < 5 * UNCACHED_S + 50 * CACHED_S


def test_members_without_a_cache_do_not_wait_for_a_slow_one():
    options = {"length": 8000, "uncached_s": [1.0, 1.0, 1.0, 30.0], "cached_s": 0}
    assert simulate([200] * 4, **options) == simulate([200] * 4, **options, waits=False)


def cached_member(other_tokens):
    """A member that has read its data once, and is far ahead of another."""
    view = FirstEpoch(ME)
    view.set_members({ME: 3 * ROUND, OTHER: other_tokens}, 0.0)
    for _ in range(3):
        view.ordered(ROUND, 0.0)
        view.finished(ROUND, UNCACHED_S)
    return view


def test_tiny_deltas_of_a_huge_shard_cost_no_more_than_the_cache_gains():
    view, now = cached_member(2**60), 0.0
    for _ in range(100):
        view.heard(OTHER, 2, now)
        assert math.isclose(view.wait_s(now), UNCACHED_S)
        now += UNCACHED_S
        view.ordered(ROUND, now)
        view.finished(ROUND, CACHED_S)


def test_nobody_waits_for_a_member_that_is_absent_has_left_or_has_no_data():
    view = cached_member(1000)
    view.ordered(ROUND, ABSENT_S - 1)
    assert view.wait_s(ABSENT_S - 1) > 0
    assert view.wait_s(ABSENT_S) == 0
    view.heard(OTHER, 2, ABSENT_S)
    assert view.wait_s(ABSENT_S) > 0
    view.set_members({ME: 3 * ROUND}, ABSENT_S)
    assert view.wait_s(ABSENT_S) == 0
    assert cached_member(0).wait_s(0.0) == 0


def test_a_finished_member_waits_for_one_that_joins_and_is_still_loading():
    view = cached_member(0)
    view.set_members({ME: 3 * ROUND, b"new": 500}, 1000.0)
    for _ in range(2):
        assert view.wait_s(1000.0) == 0
        view.ordered(ROUND, 1000.0)
    assert math.isclose(view.wait_s(1001.0), UNCACHED_S - 1)
    view.heard(b"new", ROUND, 1002.0)
    assert view.wait_s(1002.0) == 0
