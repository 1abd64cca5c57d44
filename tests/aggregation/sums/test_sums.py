"""The protocol of secure aggregation, without a network: sums, drop-outs, and what each member
learns."""

import hashlib
import random
from itertools import product

import numpy as np
import pytest
import torch

from shoal.aggregation.sums import ciphers
from shoal.aggregation.sums.groups import GROUP_MAX, groups_of, needed
from shoal.aggregation.sums.member import Masker
from shoal.aggregation.sums.messages import frame_bytes_max, parse_message
from shoal.aggregation.sums.recovery import (
    NotOpened,
    Round,
    RoundMessages,
    UnmaskedSum,
    open_all,
)
from shoal.aggregation.sums.ring import QuantizedUpdate, pack, unpack, width_for
from shoal.aggregation.sums.shares import PRIME, combine, split
from shoal.aggregation.sums.step import HALF_LEVEL, apply, quantize, step_of, take_out
from shoal.aggregation.sums.sum import Sum, masked
from shoal.aggregation.weighting.contributions import GAIN
from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import DeltaError
from shoal.gossip.schema import ModelSchema, TensorSchema
from tests.gossip.builders import header

SCHEMA = ModelSchema((TensorSchema("a", (7,), 24), TensorSchema("b", (3, 4), 22)))
P, T = SCHEMA.layout.total, len(SCHEMA.tensors)
MESH = bytes(32)


class Story:
    """A group that goes through one round; `leave` makes some of its members drop out for good."""

    def __init__(self, members: int, numbers: random.Random, **options) -> None:
        self.numbers = numbers
        ids = [numbers.randbytes(32) for _ in range(members)]
        (self.group,) = groups_of(ids, 4)
        self.members = {
            each: Masker(each, draw=numbers.randbytes, shared_with=self._shared(each), **options)
            for each in self.group
        }
        self.left: set[bytes] = set()
        self.quantized: dict[bytes, QuantizedUpdate] = {}

    def _shared(self, me):
        return lambda other: hashlib.sha256(b"".join(sorted((me, other)))).digest()

    @property
    def here(self):
        return [each for each in self.group if each not in self.left]

    def leave(self, most: int) -> None:
        count = min(self.numbers.randint(0, most), len(self.here))
        self.left |= set(self.numbers.sample(self.here, count))

    def keys(self):
        found = {each: self.members[each].keys(4, self.group, None) for each in self.here}
        return {each: parse_message(keys.to_bytes(), SCHEMA) for each, keys in found.items()}

    def updates(self, keys, size=P):
        begun = Round(MESH, 5, self.group, keys, {})
        found = {}
        for each in self.here:
            if self.members[each].is_able(begun):
                levels = np.array([self.numbers.randint(0, 3) for _ in range(size)], dtype=np.uint8)
                most = [self.numbers.getrandbits(26) for _ in range(T)]
                self.quantized[each] = QuantizedUpdate(levels, np.array(most, dtype=np.uint32))
                found[each] = self.members[each].update(begun, self.quantized[each])
        return found

    def revealed(self, opened):
        return {each: self.members[each].keys(6, self.group, opened) for each in self.here}


def tell_story(members: int, numbers: random.Random) -> bool:
    """One round with drop-outs at every step; returns whether its sum was opened."""
    story = Story(members, numbers)
    most = max(1, (members - 1) // 3)
    story.leave(most // 2)
    keys = story.keys()
    story.leave(most // 2)
    updates = {
        each: parse_message(update.to_bytes(), SCHEMA)
        for each, update in story.updates(keys).items()
    }
    story.leave(most)
    opened = Round(MESH, 5, story.group, keys, updates)
    sums, problems = open_all([opened], story.revealed(opened))
    if len(story.here) < needed(members):
        assert not sums and problems
        return False
    (found,) = sums
    quantized = [story.quantized[each] for each in updates]
    assert set(found.members) == set(updates)
    assert (found.quantized.levels == np.sum([each.levels for each in quantized], axis=0)).all()
    assert (
        found.quantized.magnitudes == np.sum([each.magnitudes for each in quantized], axis=0)
    ).all()
    return True


@pytest.mark.parametrize(("members", "rounds"), [(range(3, 8), 185), (range(8, 17), 9)])
@pytest.mark.slow
def test_a_thousand_random_groups_get_the_plain_sum(members, rounds) -> None:
    numbers = random.Random(members.start)
    opened = [tell_story(count, numbers) for count in members for _ in range(rounds)]
    assert len(opened) in (925, 81) and 0.5 * len(opened) < sum(opened) < len(opened)


@pytest.mark.parametrize("absent", [0, 1])
def test_a_sum_stays_masked_unless_the_members_allow_it(absent) -> None:
    story = Story(4, random.Random(1), allows=lambda senders, group: {*senders} == {*group})
    keys = story.keys()
    story.left = {*story.group[:absent]}
    opened = Round(MESH, 5, story.group, keys, story.updates(keys))
    sums, _ = open_all([opened], story.revealed(opened))
    assert opened.counts and len(sums) == 1 - absent


def test_what_a_member_sends_looks_random_to_all_but_many() -> None:
    """To f others who put together all they know, the most that may collude."""
    story = Story(7, random.Random(5))
    keys = story.keys()
    secrets = {each: story.members[each]._secrets[5] for each in story.group}
    size = 40_000
    updates = story.updates(keys, size)
    victim, *others = story.group
    begun = Round(MESH, 5, story.group, keys, updates)
    for colluding in (0, 2):
        known = updates[victim].quantized.words
        for other in others[:colluding]:
            known = masked(known, [begun.pair_mask(other, victim, secrets[other].mask_key)])
        symbols = QuantizedUpdate.of(known, width_for(7)).levels
        for level in range(4):
            counts = np.bincount(symbols[story.quantized[victim].levels == level], minlength=32)
            expected = counts.sum() / 32
            # Chi-square with 31 degrees of freedom: one in a thousand is above 61.1.
            assert ((counts - expected) ** 2 / expected).sum() < 61.1


def test_an_update_that_came_too_late_stays_hidden() -> None:
    story = Story(4, random.Random(6))
    keys, late = story.keys(), story.group[1]
    updates = story.updates(keys)
    in_time = {each: update for each, update in updates.items() if each != late}
    opened = Round(MESH, 5, story.group, keys, in_time)
    revealed = {
        place: story.revealed(opened)[each].revealed for place, each in enumerate(story.group)
    }
    assert opened.open(revealed).members == tuple(in_time)
    # Everybody knows its masks with others now, but not its own mask.
    secret = opened._secret(1, revealed)
    masks = [opened.pair_mask(late, other, secret) for other in in_time]
    left = masked(updates[late].quantized.words, [-each for each in masks])
    assert (QuantizedUpdate.of(left, width_for(4)).levels != story.quantized[late].levels).any()
    seed = story.members[late]._secrets.get(5)
    assert seed is None, "a member forgets what hid its update"
    shares = {place: each for place, each in enumerate(revealed) if 1 in revealed[place]}
    assert len(shares) == 4
    for place in revealed:
        dealt = keys[late].dealt[place]
        assert rounds_print(revealed[place][1]) == dealt.of_key != dealt.of_seed


def rounds_print(share):
    return hashlib.sha256(b"SHOAL-MASK-SHARE\x01" + share).digest()[:16]


def test_a_wrong_share_is_left_out_and_a_wrong_dealer_named() -> None:
    story = Story(4, random.Random(7))
    keys = story.keys()
    opened = Round(MESH, 5, story.group, keys, story.updates(keys))
    revealed = {
        place: story.revealed(opened)[each].revealed for place, each in enumerate(story.group)
    }
    lies = {**revealed, 2: {place: bytes(33) for place in revealed[2]}}
    assert opened.open(lies).members == story.group
    with pytest.raises(NotOpened, match="too-few-shares"):
        opened.open({**lies, 3: {}})
    wrong = Round(
        MESH, 5, story.group, {**keys, story.group[0]: _other_seed(keys[story.group[0]])},
        opened.updates,
    )  # fmt: skip
    with pytest.raises(NotOpened, match=f"member {story.group[0].hex()[:8]} distributed do not"):
        wrong.open(revealed)


def _other_seed(keys):
    frame = bytearray(keys.to_bytes())
    frame[34] ^= 1
    return parse_message(bytes(frame), SCHEMA)


def test_each_byte_of_a_key_counts() -> None:
    key = bytes(range(32))

    def own_mask(seed):
        return masked((np.zeros(P, np.uint8),), [Sum(b"", ()).own_mask(seed)])[0].tobytes()

    masks = {own_mask(key)}
    for place in range(32):
        other = bytearray(key)
        other[place] ^= 1
        masks |= {own_mask(bytes(other)), ciphers.KeyStream(bytes(other)).read(P)}
    assert len(masks) == 65


def test_too_few_shares_allow_every_secret() -> None:
    numbers = random.Random(8)
    assert all(pow(base, PRIME - 1, PRIME) == 1 for base in (2, 3, 5, 7))
    secret = numbers.randbytes(32)
    shares = dict(enumerate(split(secret, threshold=3, count=5, draw=numbers.randbytes)))
    for places in ((0, 1, 2), (4, 2, 1), (0, 1, 2, 3, 4)):
        assert combine({place: shares[place] for place in places}) == secret
    seen = {combine({0: shares[0], 1: shares[1], 2: numbers.randbytes(33)}) for _ in range(50)}
    assert len(seen) == 50 and secret not in seen


def test_groups_have_at_most_sixteen_and_change() -> None:
    ids = [bytes([number]) * 32 for number in range(1, 40)]
    assert [len(groups_of(ids[:count], 1)) for count in (1, 16, 17, 39)] == [1, 1, 2, 3]
    first, second = groups_of(ids, 1), groups_of(ids, 2)
    assert sorted(sum(first, ())) == ids and first != second
    assert {len(each) for each in first} == {13}
    assert [needed(count) for count in (3, 4, 7, 10, 16)] == [3, 3, 5, 7, 11]


@pytest.mark.parametrize("width", range(1, 8))
def test_values_are_packed_tightly(width) -> None:
    values = np.random.default_rng(width).integers(0, 1 << width, 1001).astype(np.uint8)
    data = pack(values, width)
    assert len(data) == -(-1001 * width // 8)
    assert (unpack(data, 1001, width) == values).all()


def test_frames_of_strangers_are_refused_or_read() -> None:
    story = Story(5, random.Random(9))
    keys = story.keys()
    update = next(iter(story.updates(keys).values())).to_bytes()
    frames = [next(iter(keys.values())).to_bytes(), update]
    assert max(map(len, frames)) <= frame_bytes_max(SCHEMA)
    numbers = random.Random(10)
    refused = 0
    for frame, _ in product(frames, range(400)):
        data = bytearray(frame)
        for _ in range(numbers.randint(1, 4)):
            data[numbers.randrange(min(120, len(data)))] = numbers.getrandbits(8)
        data = data[: numbers.choice((len(data), len(data), numbers.randrange(len(data))))]
        try:
            parse_message(bytes(data), SCHEMA)
        except DeltaError:
            refused += 1
    assert refused > 200
    # Keys of small order would make every secret with them known.
    with pytest.raises(DeltaError, match="not usable for key agreement"):
        parse_message(frames[0][:2] + bytes(32) + frames[0][34:], SCHEMA)


def test_a_sum_moves_the_anchor_by_what_its_members_say() -> None:
    chance = torch.Generator().manual_seed(1)
    errors = [0.01 * torch.randn(P, generator=chance) for _ in range(3)]
    errors[0][: SCHEMA.tensors[0].size] = 0.0
    quantized = [quantize(error.numpy(), SCHEMA) for error in errors]
    members = tuple(bytes([number]) * 32 for number in range(3))
    levels = np.sum([each.levels for each in quantized], axis=0).astype(np.uint8)
    total = UnmaskedSum(
        members, QuantizedUpdate(levels, np.sum([each.magnitudes for each in quantized], axis=0))
    )
    step = step_of([total], [1.0] * T, SCHEMA)
    sizes = [tensor.size for tensor in SCHEMA.tensors]
    unit = torch.tensor(np.repeat(step.magnitudes, sizes), dtype=torch.float32)
    means = [torch.stack(errors)[:, part].abs().mean() for part in (slice(0, 7), slice(7, P))]
    assert step.magnitudes == pytest.approx([HALF_LEVEL * float(mean) for mean in means], rel=1e-3)
    meant = [unit * (2.0 * torch.from_numpy(each.levels) - 3) for each in quantized]
    anchor = Anchor.from_weights(SCHEMA, torch.zeros(P))
    apply(anchor, step)
    assert torch.allclose(anchor.to_weights(), -GAIN * sum(meant) / 3, atol=1e-6)
    # What is left is less than what there was, and can be put back.
    left = errors[1].clone()
    take_out(left.numpy(), quantized[1].levels, step, SCHEMA, 1)
    assert torch.allclose(left, errors[1] - meant[1], atol=1e-7)
    assert left.norm() < 0.6 * errors[1].norm()
    take_out(left.numpy(), quantized[1].levels, step, SCHEMA, -1)
    assert torch.allclose(left, errors[1], atol=1e-7)
    # Whatever members say, a magnitude stays below its limit.
    assert max(step_of([total], [1e-4] * T, SCHEMA).magnitudes) <= 1e-4


assert width_for(GROUP_MAX) == 6


def test_what_was_said_for_an_earlier_round_does_not_count() -> None:
    story = Story(3, random.Random(1))
    quantized = [
        (header(each, 1, height=height), story.members[each].keys(height, story.group, None))
        for each, height in zip(story.group, (3, 4, 5), strict=True)
    ]
    assert RoundMessages.of(5, quantized).keys.keys() == {story.group[1]}
