"""All members compute the same conditions for an epoch, byte for byte."""

import hashlib
import math
import random
from dataclasses import replace
from statistics import median
from struct import pack

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.next_conditions import next_conditions
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.weighting.contributions import GAIN, contribution_of, first_conditions
from shoal.aggregation.weighting.gain import Contribution
from shoal.compression.codec import encode
from shoal.compression.frame import parse_frame
from shoal.compression.layout import CHUNK
from shoal.gossip.conditions import (
    CONDITIONS_BYTES_MAX,
    MEMBERS_MAX,
    Conditions,
    Restored,
    Stage,
    clip_scales,
    message_norms,
)
from shoal.gossip.errors import DeltaError, GossipError
from shoal.gossip.schema import TENSORS_MAX
from tests.gossip.builders import (
    SCHEMA,
    conditions_after,
    epoch,
    hashed_delta,
    header,
    member,
    members,
)


def contributions(count: int, rounds: int, previous: Conditions) -> list[Contribution]:
    found = []
    for who in range(1, count + 1):
        for sequence in range(1, rounds + 1):
            delta = hashed_delta(f"{who} {sequence}", size=2.0**-10 * who)
            head = header(member(who), sequence, height=previous.height, tokens=1000 + 37 * who)
            found.append(
                contribution_of(
                    head,
                    delta,
                    conditions=previous,
                    schema=SCHEMA,
                    load=lambda delta=delta: delta,  # type: ignore[misc]
                )
            )
    return found


MEMBERS = [(member(1), 5000, 1000), (member(2), 7000, 500), (member(3), 900, 750),
           (member(4), 123456, 1000)]  # fmt: skip


def test_the_next_epoch_is_the_one_it_always_was() -> None:
    """Any platform on which this fails would break every mesh that it joins."""
    first = conditions_after(epoch(0, 4), contributions(4, 3, epoch(0, 4)), MEMBERS, SCHEMA)
    second = conditions_after(first, contributions(4, 5, first), MEMBERS, SCHEMA, clip_factor=1.5)
    assert hashlib.sha256(first.to_bytes()).hexdigest() == GOLDEN_FIRST
    assert hashlib.sha256(second.to_bytes()).hexdigest() == GOLDEN_SECOND


GOLDEN_FIRST = "62ef0c9dfc9110b102025db77d02b8cfff85f2ef4ecb87a3b1fa7bd93f810007"
GOLDEN_SECOND = "6aca520572af6fdc793df83224d6c1eb9e3f8c50199c2836673dd1ce5713f8cf"


@given(seed=st.integers(0, 2**32))
@settings(max_examples=10, deadline=None)
def test_no_order_matters(seed: int) -> None:
    rng = random.Random(seed)
    parts = contributions(4, 2, epoch(0, 4))
    straight = conditions_after(epoch(0, 4), parts, MEMBERS, SCHEMA)
    shuffled = conditions_after(
        epoch(0, 4), rng.sample(parts, len(parts)), rng.sample(MEMBERS, 4), SCHEMA
    )
    assert shuffled.to_bytes() == straight.to_bytes()


def test_deltas_that_say_the_same_and_ones_that_contradict_have_the_least_gain() -> None:
    previous = epoch(0, 4, alpha=1.7)
    parts = contributions(2, 1, previous)
    table, same = parts[0].increments, parts[0].load()
    for other in (table, -table):
        second = Contribution(member(2), 1, 8, 100, 100, parts[0].norms, other, lambda: same)
        after = conditions_after(previous, [parts[0], second], members(2), SCHEMA)
        assert after.alpha == pytest.approx(GAIN, rel=1e-9)


def test_sparse_deltas_have_more_and_never_more_than_the_root_of_n() -> None:
    previous = epoch(0, 4)
    for n in (2, 3, 4):
        after = conditions_after(previous, contributions(n, 3, previous), members(n), SCHEMA)
        assert GAIN < after.alpha <= GAIN * math.sqrt(n)


@pytest.mark.parametrize(("height", "gain"), [(0, 1.0), (1, 1.5), (2, 2.0), (3, 2.5), (9, 2.5)])
def test_an_own_gain_warms_up_and_applies_only_to_dense_deltas(height, gain) -> None:
    sparse = epoch(height, 4)
    parts, roster = contributions(4, 3, sparse), Roster(MeshParameters(), members(4))
    usual = next_conditions(sparse, parts, roster, SCHEMA).alpha
    assert next_conditions(sparse, parts, roster, SCHEMA, 2.5).alpha == usual
    dense = replace(sparse, kept_per_chunk=CHUNK)
    assert next_conditions(dense, parts, roster, SCHEMA, 2.5).alpha == pytest.approx(gain, rel=0.02)
    assert next_conditions(dense, parts, roster, SCHEMA).alpha == usual


def weights_after(counts, tokens=(10, 10, 10, 10), **options):
    """The weights after a cut with these numbers of deltas, of these numbers of tokens each."""
    previous, own = epoch(0, 4), {member(who + 1): who for who in range(4)}
    parts = [
        replace(part, usual_tokens=tokens[own[part.member]])
        for part in contributions(4, max(counts), previous)
        if part.sequence <= counts[own[part.member]]
    ]
    conditions = next_conditions(
        previous, parts, Roster(MeshParameters(trust=False), members(4)), SCHEMA, **options
    )
    return [conditions.weight_of(each) for each in own]


def test_one_delta_more_or_less_does_not_change_the_weights_if_timing_is_ignored():
    assert weights_after((1, 2, 2, 3), ignores_timing=True) == [0.25] * 4
    assert weights_after((1, 2, 2, 3)) == pytest.approx([3 / 7, 3 / 14, 3 / 14, 1 / 7])


def test_real_differences_in_speed_count_even_if_timing_is_ignored():
    shorter = weights_after((1, 2, 2, 3), (10, 5, 10, 10), ignores_timing=True)
    assert shorter == pytest.approx([0.2, 0.4, 0.2, 0.2])
    assert weights_after((2, 6, 8, 8), ignores_timing=True) == weights_after((3, 6, 7, 7))


def test_the_last_member_of_a_mesh_counts_once_whatever_the_gain_was() -> None:
    previous = epoch(4, 4, alpha=3.0)
    for deltas in (0, 3):
        one = contributions(1, deltas, previous)
        assert conditions_after(previous, one, members(1), SCHEMA).alpha == 1.0


def test_without_trust_everybody_counts_by_weight_alone_and_once_it_is_back_begins_anew() -> None:
    previous = replace(epoch(0, 4), trust=(100, 1000, 1000, 700))
    off = conditions_after(previous, [], members(4), SCHEMA, trust=False)
    assert off.trust == (1000,) * 4
    assert {weight for _, weight in off.weights} == {0.25}
    on = conditions_after(previous, [], members(4), SCHEMA)
    assert on.trust == previous.trust and on.weights[0][1] < 0.05
    assert conditions_after(off, [], members(4), SCHEMA).trust == (1000,) * 4


def test_without_a_pair_the_gain_stays() -> None:
    previous = epoch(4, 4, alpha=1.7)
    assert conditions_after(previous, [], members(4), SCHEMA).alpha == 1.7
    one = contributions(1, 3, previous)
    assert conditions_after(previous, one, members(4), SCHEMA).alpha == 1.7


def test_height_tokens_and_density_go_on() -> None:
    previous = epoch(4, 4)
    after = conditions_after(previous, contributions(4, 2, previous), members(4), SCHEMA)
    assert after.height == 5
    assert after.tokens == previous.tokens + 2 * sum(1000 + 37 * who for who in (1, 2, 3, 4))
    assert after.kept_per_chunk == previous.kept_per_chunk


@pytest.mark.parametrize("count", [1, 2, 3, 4, 7])
def test_the_clip_is_twice_the_median_norm(count: int) -> None:
    parts = contributions(count, 1, epoch(0, 8))
    after = conditions_after(epoch(0, 8), parts, members(8), SCHEMA)
    for tensor in range(len(SCHEMA.tensors)):
        norms = [float(part.norms[tensor]) for part in parts]
        assert after.clip[tensor] == 2.0 * median(norms)


def test_messages_that_leave_a_tensor_alone_do_not_shut_it() -> None:
    previous = conditions_after(epoch(0, 8), contributions(3, 1, epoch(0, 8)), members(8), SCHEMA)
    parts = contributions(4, 1, previous)
    for part in parts:
        part.norms[0] = 0.0
    for part in parts[:3]:
        part.norms[1] = 0.0
    after = conditions_after(previous, parts, members(8), SCHEMA)
    assert after.clip[0] == previous.clip[0]
    assert after.clip[1] == 2.0 * parts[3].norms[1]


def test_norms_come_from_the_header_and_are_those_of_the_values() -> None:
    delta = hashed_delta("norms")
    frame = parse_frame(encode(delta), SCHEMA.layout)
    declared = message_norms(delta)
    assert declared.tolist() == message_norms(frame).tolist()
    ends = np.cumsum(delta.counts.sum(axis=1))[:-1]
    for norm, values in zip(declared, np.split(delta.values(), ends), strict=True):
        assert norm == pytest.approx(float(np.linalg.norm(values.astype(np.float64))), rel=1e-12)


def test_a_message_within_the_radius_is_left_alone_and_a_longer_one_is_shortened_to_it() -> None:
    delta = hashed_delta("clip")
    norms = message_norms(delta)
    clip = (math.inf, float(norms[1]), float(norms[2]) / 4, float(norms[3]) * 2)
    start = epoch(0, 2)
    parameters = Conditions(0, 1.0, start.weights, clip, 256, 0, start.trust)
    scales = clip_scales(parameters, delta, 8)
    assert scales.tolist() == [1.0, 1.0, 0.25, 1.0]
    zero = hashed_delta("clip")
    zero.centroids[:] = 0
    assert clip_scales(parameters, zero, 8).tolist() == [1.0] * 4


def test_before_there_is_a_median_an_attacker_counts_for_no_more_than_an_honest_round_can_be() -> (
    None
):
    first = first_conditions(members(4), SCHEMA, kept_per_chunk=256, alpha=1.0, largest_value=1e-3)
    honest, attacker = (hashed_delta("first", size=size) for size in (4e-4, 1.0))
    assert clip_scales(first, honest, 8).tolist() == [1.0] * len(SCHEMA.tensors)
    for norm, scale in zip(message_norms(attacker), clip_scales(first, attacker, 8), strict=True):
        assert scale < 1e-2 and norm * scale <= 1e-3 * math.sqrt(SCHEMA.layout.total)


def test_increments_carry_gain_weight_and_clip_of_the_epoch() -> None:
    delta = hashed_delta("all of it")
    start = epoch(0, 4, alpha=1.5)
    half = tuple((message_norms(delta) / 2).tolist())
    parameters = Conditions(0, 1.5, start.weights, half, 256, 0, start.trust)
    table = parameters.increments(delta, sender=member(2), steps=8, schema=SCHEMA)
    scale = 2.0 ** np.array([[t.fraction_bits] for t in SCHEMA.tensors])
    expected = 1.5 * 0.25 * 0.5 * delta.centroids.astype(np.float64) * scale
    assert np.abs(table - expected).max() <= 0.500001
    with pytest.raises(DeltaError) as caught:
        parameters.increments(delta, sender=member(9), steps=8, schema=SCHEMA)
    assert caught.value.reason == "not-a-member"


def test_bytes_round_trip() -> None:
    for parameters in (epoch(0, 4), epoch(7, 16, alpha=3.3)):
        assert Conditions.from_bytes(parameters.to_bytes()) == parameters


@pytest.mark.parametrize("stage", [None, Stage(1, 2, 3, 4)])
@pytest.mark.parametrize("rounds", [0, 7])
def test_rounds_are_appended_to_the_earlier_encoding(stage: Stage | None, rounds: int) -> None:
    without = replace(epoch(3, 4), stage=stage)
    conditions = replace(without, rounds=rounds)
    assert conditions.to_bytes() == without.to_bytes() + rounds.to_bytes(8, "big")
    assert Conditions.from_bytes(conditions.to_bytes()) == conditions
    assert Conditions.from_bytes(without.to_bytes()).rounds is None
    for wrong in (conditions.to_bytes()[:-1], conditions.to_bytes() + b"\0"):
        with pytest.raises(GossipError):
            Conditions.from_bytes(wrong)
    with pytest.raises(GossipError):
        replace(conditions, rounds=-1)


def test_the_largest_parameters_fit_a_checkpoint_record() -> None:
    start = epoch(0, 1)
    ids = sorted(hashlib.sha256(bytes([n % 256, n // 256])).digest() for n in range(MEMBERS_MAX))
    weights = tuple((who, 1 / MEMBERS_MAX) for who in ids)
    trust = (1000,) * MEMBERS_MAX
    largest = Conditions(
        1, 1.0, weights, (1.0,) * TENSORS_MAX, 4096, 0, trust, 0, Stage(1, 2, 3, 4), rounds=5
    )
    largest = replace(largest, restored=Restored(1, 0, 1))
    assert len(largest.to_bytes()) == CONDITIONS_BYTES_MAX <= 64 * 1024
    assert Conditions.from_bytes(largest.to_bytes()) == largest
    with pytest.raises(GossipError):
        Conditions(1, 1.0, start.weights, (1.0,) * (TENSORS_MAX + 1), 4096, 0, (1000,))


GOOD = epoch(3, 4).to_bytes()
NAN, INFINITY = pack(">d", math.nan), pack(">d", math.inf)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        GOOD[:-1],
        GOOD + b"\0",
        GOOD[:16] + NAN + GOOD[24:],
        GOOD[:16] + INFINITY + GOOD[24:],
        GOOD[:16] + pack(">d", 0.0) + GOOD[24:],
        GOOD[:66] + NAN + GOOD[74:],
        GOOD[:66] + pack(">d", -0.5) + GOOD[74:],
        GOOD[:66] + pack(">d", 1.5) + GOOD[74:],
        GOOD[:-8] + NAN,
        GOOD[:-8] + pack(">d", 0.0),
        GOOD[:34] + b"\xff" * 32 + GOOD[66:],
        GOOD[:24] + b"\0\0" + GOOD[26:],
        GOOD[:24] + b"\xff\xff" + GOOD[26:],
        GOOD[:26] + b"\xff\xff\xff\xff" + GOOD[30:],
        GOOD[:26] + b"\0\0" + GOOD[28:],
        b"\xff" * 8 + GOOD[8:],
        b"\xff" * 70000,
    ],
)
def test_damaged_parameters_are_refused(data: bytes) -> None:
    with pytest.raises(GossipError) as caught:
        Conditions.from_bytes(data)
    assert caught.value.reason == "bad-parameters"


@given(position=st.integers(0, len(GOOD) - 1), value=st.integers(0, 255))
@settings(deadline=None)
def test_whatever_is_accepted_has_one_encoding(position: int, value: int) -> None:
    data = GOOD[:position] + bytes([value]) + GOOD[position + 1 :]
    try:
        parameters = Conditions.from_bytes(data)
    except GossipError:
        return
    assert parameters.to_bytes() == data


@pytest.mark.parametrize("stage", [None, Stage(0, 0, 0, 0), Stage(1, 2, 3, 4, 5)])
@pytest.mark.parametrize("rounds", [None, 0, 7])
@pytest.mark.parametrize("restored", [Restored(), Restored(1, 0, 1), Restored(2, 3, 9)])
def test_each_combination_of_optional_parts_is_decoded(stage, rounds, restored) -> None:
    conditions = replace(epoch(9, 4), stage=stage, rounds=rounds, restored=restored)
    data = conditions.to_bytes()
    assert Conditions.from_bytes(data) == conditions
    for damaged in (data[:-1], data + b"\0"):
        with pytest.raises(GossipError):
            Conditions.from_bytes(damaged)


@pytest.mark.parametrize("restored", [(0, 1, 2), (1, 2, 2), (1, 2, 10), (1, 0, 0), (0, 0, 0)])
def test_an_impossible_or_needlessly_encoded_restore_is_refused(restored) -> None:
    with pytest.raises(GossipError) as refusal:
        Conditions.from_bytes(epoch(9, 4).to_bytes() + pack(">QQQ", *restored))
    assert refusal.value.reason == "bad-parameters"
