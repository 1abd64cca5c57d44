"""The cache of stored deltas is bounded, and never returns another delta than the one named."""

from shoal.gossip.delta import make_delta
from shoal.node.daemon.recent_deltas import LARGEST_BYTES, RECENT_BYTES, RecentDeltas


def delta(sequence, frame=b"frame"):
    return make_delta(
        frame,
        mesh_id=bytes(32),
        sender=bytes(32),
        sequence=sequence,
        height=0,
        steps=1,
        tokens=1,
        sign=lambda data: bytes(64),
    )


def test_a_rival_under_the_same_number_is_left_to_the_database():
    recent, first, rival = RecentDeltas(), delta(1), delta(1, b"rival")
    recent.add(first)
    recent.add(rival)
    assert recent.get(first.header.reference) is first
    assert recent.get(first.header.reference._replace(delta_id=b"")) is first
    assert recent.get(rival.header.reference) is None


def test_it_keeps_the_newest_that_fit_and_no_large_one():
    recent = RecentDeltas()
    deltas = [delta(number, bytes(LARGEST_BYTES)) for number in range(1, 50)]
    for each in (*deltas, large := delta(50, bytes(LARGEST_BYTES + 1))):
        recent.add(each)
    kept = [each for each in deltas if recent.get(each.header.reference)]
    assert kept == deltas[-len(kept) :]
    assert RECENT_BYTES / 2 < len(kept) * LARGEST_BYTES <= RECENT_BYTES
    assert recent.get(large.header.reference) is None
