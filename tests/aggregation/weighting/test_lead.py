"""Fast members do not use up a finite run, and wait for the others only for a limited time."""

import heapq

import pytest

from shoal.aggregation.weighting.lead import SLOWDOWN_MAX, SPEED_MARGIN, Lead, Wait

ROUND = 20
ME, OTHER = b"me", b"other"
SLOW_S, OFFLINE_S = 600.0, 60.0


def simulate(shards, round_s, *, length=8000, sizes=None, delay_s=0.0, limit_s=SLOW_S, factors=()):
    """Return each member's tokens when the run ends, and the time that it took.

    `round_s` takes a member's index and its tokens so far. `sizes` has the tokens of its rounds.
    """
    members, sizes = dict(enumerate(shards)), sizes or [ROUND] * len(shards)
    views = [Lead(each, slow_wait_s=limit_s, offline_wait_s=0) for each in members]
    for view in views:
        view.set_members(members, 0.0, dict(enumerate(factors)))
        view.restart(0.0)
    read, events, now = [0] * len(shards), [(0.0, "start", each) for each in members], 0.0
    while sum(read) < length:
        now, kind, member = heapq.heappop(events)
        view, seconds = views[member], round_s(member, read[member])
        if kind == "arrive":
            for other in members.keys() - {member}:
                views[other].heard(member, sizes[member], now)
        elif kind == "finish":
            read[member] += sizes[member]
            view.finished(seconds, now)
            view.heard(member, sizes[member], now)
            heapq.heappush(events, (now + delay_s, "arrive", member))
            heapq.heappush(events, (now, "start", member))
        elif view.wait((), now).seconds:
            heapq.heappush(events, (now + 0.25, "start", member))
        else:
            heapq.heappush(events, (now + seconds, "finish", member))
    return read, now


@pytest.mark.parametrize("seconds", [[1, 1, 1, 30], [1, 30, 30, 30], [1, 3, 9, 27]])
def test_slow_members_get_their_share_of_the_run_and_never_wait(seconds):
    unlimited, _ = simulate([600] * 4, lambda member, _: seconds[member], limit_s=0)
    assert min(unlimited) < 300
    read, took_s = simulate([600] * 4, lambda member, _: seconds[member])
    assert max(read) <= SPEED_MARGIN * min(read) + 3 * ROUND
    assert took_s <= (min(read) / ROUND + 1) * max(seconds)


def test_a_large_member_reads_all_its_data_although_small_ones_have_filled_their_caches():
    shards = [1000, 60, 60, 60]
    read, _ = simulate(shards, lambda member, read: 0.5 if read >= shards[member] else 8.0)
    assert read[0] > 1500


def test_members_with_small_batches_keep_pace_with_the_largest_which_never_waits():
    factors = [2.8, 0.7, 0.25, 0.25]
    read, took_s = simulate([700, 175, 65, 60], lambda member, _: factors[member], factors=factors)
    assert max(read) <= min(read) + 2 * ROUND
    assert took_s <= (read[0] / ROUND + 1) * factors[0]


def test_a_slow_member_with_little_data_needs_fewer_steps():
    shards = [1000, 1000, 1000, 100]
    read, _ = simulate(shards, lambda member, _: [1, 1, 1, 30][member], length=3 * sum(shards))
    assert 3 * shards[3] / SPEED_MARGIN <= read[3] <= 3 * shards[3]


@pytest.mark.parametrize(("sizes", "delay_s"), [([20, 20], 5.0), ([5, 80], 0.0)])
def test_members_of_equal_speed_wait_only_at_the_start(sizes, delay_s):
    def took_s(length):
        options = {"length": length, "sizes": sizes, "delay_s": delay_s}
        return simulate([500, 500], lambda member, _: sizes[member] / ROUND, **options)[1]

    assert took_s(16_000) - took_s(8000) == pytest.approx(8000 / 2 / ROUND, abs=4)


def far_ahead(others):
    view = Lead(ME, slow_wait_s=SLOW_S, offline_wait_s=OFFLINE_S)
    view.set_members({ME: 1000, **others}, 0.0)
    view.restart(0.0)
    for _ in range(1000):
        view.heard(ME, ROUND, 0.0)
    return view


@pytest.mark.parametrize(("offline", "limit_s"), [((), SLOW_S), ((OTHER,), OFFLINE_S)])
def test_a_silent_member_is_skipped_after_its_limit(offline, limit_s):
    view = far_ahead({OTHER: 1000})
    assert view.wait(offline, 1.0) == Wait(limit_s - 1, awaited=(OTHER,))
    assert view.wait(offline, limit_s) == Wait(skipped=(OTHER,))
    view.restart(5000.0)
    assert view.wait(offline, 5000.0).seconds == limit_s


def test_a_member_that_returns_does_not_make_up_for_its_absence():
    view = far_ahead({OTHER: 1000})
    for _ in range(2):
        assert view.wait((), 1.0).awaited
        view.heard(OTHER, ROUND, 1.0)
    assert view.wait((), 1.0) == Wait()


def test_tiny_deltas_of_a_huge_shard_slow_a_run_by_a_bounded_factor():
    view, now, rounds = far_ahead({OTHER: 2**60}), 0.0, 100
    for _ in range(rounds):
        while seconds := view.wait((), now).seconds:
            now += min(seconds, 100.0)
            view.heard(OTHER, 2, now)
        now += 1.0
        view.finished(1.0, now)
        view.heard(ME, ROUND, now)
    assert SLOW_S < now <= SLOW_S + rounds * (1 + SLOWDOWN_MAX)


def test_nobody_waits_for_a_negligible_share_of_the_data_or_a_member_that_has_left():
    assert far_ahead({OTHER: 0}).wait((), 0.0) == far_ahead({OTHER: 6}).wait((), 0.0) == Wait()
    view = far_ahead({OTHER: 6, b"third": 6})
    assert view.wait((), 0.0).awaited == (OTHER, b"third")
    view.set_members({ME: 1000}, 0.0)
    assert view.wait((), 0.0) == Wait()
