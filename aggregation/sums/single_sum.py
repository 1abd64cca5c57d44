"""One secure sum of a few numbers per member, without consensus.

Each member first publishes a nonce, which says that its numbers are ready. It then publishes the
numbers under pairwise masks, which cancel in the sum of a group. A member does so for only one
group, so two sums of the same numbers never differ by one member. Unlike with updates (round.py),
the keys are not secret-shared, so the sum is lost if a member drops out between the two steps.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from shoal.aggregation.sums.ciphers import KeyStream, derived_key
from shoal.aggregation.sums.groups import Group, summands_min

NONCE_BYTES = 32
# Fixed-point numbers that are wide enough for both very small and very large squared errors.
WORD_BYTES, ONE = 32, 1 << 96
MODULUS = 1 << 8 * WORD_BYTES
DOMAIN = b"SHOAL-SINGLE-SUM\x01"


class Summand(NamedTuple):
    """What a member publishes. The group and the masked numbers are empty in the first step."""

    nonce: bytes
    group: Group = ()
    masked: bytes = b""


def is_large_enough(group: Group, members: int) -> bool:
    """Whether this group's sum hides a member as well as a sum of updates does."""
    return len({*group}) == len(group) >= summands_min(members)


def masked(
    numbers: Sequence[float],
    me: bytes,
    nonces: Mapping[bytes, bytes],
    *,
    context: bytes,
    shared_with: Callable[[bytes], bytes],
) -> Summand:
    """Mask finite numbers for the members in `nonces`, who must all use the same `context`."""
    group = tuple(sorted(nonces))
    label = DOMAIN + bytes([len(group)]) + b"".join(each + nonces[each] for each in group) + context
    # The sum of the first words is 0 only if the masks have cancelled.
    words = [0, *(round(each * ONE) for each in numbers)]
    for other in nonces.keys() - {me}:
        stream = KeyStream(derived_key(shared_with(other), label)).read(WORD_BYTES * len(words))
        sign, masks = 1 if me < other else -1, _words(stream)
        words = [word + sign * mask for word, mask in zip(words, masks, strict=True)]
    data = b"".join((each % MODULUS).to_bytes(WORD_BYTES) for each in words)
    return Summand(nonces[me], group, data)


def unmasked(summands: Sequence[Summand], count: int) -> list[float] | None:
    """Return the sums of a whole group's `count` numbers, or None if the masks do not cancel."""
    if {len(each.masked) for each in summands} != {WORD_BYTES * (1 + count)}:
        return None
    columns, half = zip(*(_words(each.masked) for each in summands), strict=True), MODULUS // 2
    check, *sums = ((sum(each) + half) % MODULUS - half for each in columns)
    return None if check else [each / ONE for each in sums]


def _words(data: bytes) -> list[int]:
    return [int.from_bytes(data[at : at + WORD_BYTES]) for at in range(0, len(data), WORD_BYTES)]
