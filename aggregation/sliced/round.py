"""A secure round in which each member adds up one slice of all masked updates.

A member gossips only the hashes of its slices. Each slice goes to its owner, which gossips the sum.
So a member sends and receives its update twice, however many members there are. Masked words reveal
nothing, so if the owners cannot agree, the members gossip their whole updates instead.

A checkpoint holds the heads and all owners' sums, or whole updates. As in sums/recovery.py, it
fixes the senders before any mask is removed. check.py then verifies the result.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np

from shoal.aggregation.sliced.messages import Head, Said, SliceSum, Whole
from shoal.aggregation.sliced.scale import ASK_AGAIN, Scale
from shoal.aggregation.sliced.sketch import Unsigned
from shoal.aggregation.sums.messages import Keys, RoundIntent
from shoal.aggregation.sums.recovery import Round
from shoal.aggregation.sums.sum import Mask, Sum, masked
from shoal.compression.blob import PIECE_BYTES, Blob


@dataclass(frozen=True, eq=False)
class Group(Round):
    """One group of a sliced round, of which these members' updates are in the sum."""

    sent: Collection[bytes] = ()
    is_private: bool = True

    @property
    def counts(self) -> bool:
        return super().counts if self.is_private else bool(self.senders)

    @cached_property
    def senders(self) -> tuple[int, ...]:
        return tuple(place for place in self.able if self.group[place] in self.sent)


class SlicedRound:
    """The owners, slices and words that follow from a checkpoint of keys.

    members: those of that checkpoint. size: the number of trainable parameters.
    is_private: false if the mesh has no secure aggregation, so that any sum may be opened.
    """

    def __init__(
        self,
        groups: Iterable[Round],
        members: Collection[bytes],
        size: int,
        *,
        is_private: bool = True,
    ) -> None:
        self.is_private = is_private
        self._groups, self.size = [each for each in groups if each.begins], size
        keys = {it.group[place]: it.keys_at(place) for it in self._groups for place in it.able}
        self.able = sorted(keys.keys() & {*members})
        training = [each for each in self.able if keys[each].plan != RoundIntent.FOLLOW]
        self.owners = training or self.able
        self.scale = Scale.agreed(keys[each].shift for each in self.owners)
        self.word_bytes = self.scale.bits // 8
        count = max(1, len(self.owners))
        borders = (size * each // count * self.word_bytes for each in range(count + 1))
        # The bytes of each owner's slice.
        self.slices = [slice(*each) for each in pairwise(borders)]

    def groups(self, senders: Collection[bytes]) -> list[Group]:
        """Return the groups that have enough of these senders to be unmasked."""
        found = (
            Group(it.mesh_id, it.height, it.group, it.keys, {}, senders, self.is_private)
            for it in self._groups
        )
        return [each for each in found if each.counts]

    def counting(self, senders: Collection[bytes]) -> list[bytes]:
        """Return those of the senders whose groups can be unmasked."""
        return sorted(it.group[place] for it in self.groups(senders) for place in it.senders)

    def words(self, data: Blob | memoryview) -> Unsigned:
        """Read words."""
        return np.frombuffer(data[:], self.scale.dtype)

    def joined(self, sums: Iterable[SliceSum]) -> Unsigned:
        """Return the words of all owners' sums."""
        words = np.empty(self.size, self.scale.dtype)
        for each, part in zip(sums, self.slices, strict=True):
            place = words.data.cast("B")[part]
            for at in range(0, len(place), PIECE_BYTES):
                place[at : at + PIECE_BYTES] = each.words[at : at + PIECE_BYTES]
        return words

    def hashes(self, words: Blob | memoryview) -> list[bytes]:
        """Return the hashes of an update's slices."""
        return [hashlib.sha256(words[each]).digest() for each in self.slices]

    def total(self, summands: Mapping[bytes, Blob | memoryview]) -> Unsigned:
        """Add up masked updates, or one slice of each."""
        (words,) = Sum(b"", sorted(summands)).total(lambda member: (self.words(summands[member]),))
        assert not isinstance(words, bytes)
        return words

    def slice_sum(self, owner: bytes, heads: Mapping[bytes, Head], words: Blob) -> SliceSum:
        """Return an owner's message, if `words` is the sum of its slices of these updates."""
        place = self.owners.index(owner)
        digest = hashlib.sha256(b"".join(heads[each].hashes[place] for each in sorted(heads)))
        return SliceSum(digest.digest(), bytes(each in heads for each in self.able), words)

    # --- what has been said ---------------------------------------------------------------------

    def is_cancelled(self, said: Said) -> bool:
        """Whether a member needs wider words. No update can be left out just for its size."""
        asked = (it.shift for member, it in said.of(Keys).items() if member in self.able)
        return (self.scale.bits == 32 or not self.is_private) and ASK_AGAIN in asked

    def heads(self, said: Said) -> dict[bytes, Head]:
        """The heads that fit this round."""
        heads = zip(self.able, map(said.of(Head).get, self.able), strict=True)
        return {member: it for member, it in heads if it and len(it.hashes) == len(self.owners)}

    def wholes(self, said: Said, kind: type[Whole] = Whole) -> dict[bytes, Whole]:
        """The whole updates that fit this round."""
        wholes = zip(self.able, map(said.of(kind).get, self.able), strict=True)
        size = self.slices[-1].stop
        return {member: it for member, it in wholes if it and len(it.words) == size}

    def sums(self, said: Said) -> dict[bytes, SliceSum]:
        """The owners' sums, in the order of their slices."""
        return {each: said.of(SliceSum)[each] for each in self.owners if each in said.of(SliceSum)}

    def summed(self, said: Said) -> dict[bytes, Head]:
        """Return the heads whose slices all owners have added, or {} if there are no such sums."""
        sums, heads = self.sums(said), self.heads(said)
        if not sums or len(sums) < len(self.owners):
            return {}
        listed = zip(self.able, sums[self.owners[0]].is_sender, strict=False)
        heads = {each: heads[each] for each, is_sender in listed if is_sender and each in heads}
        for (owner, found), part in zip(sums.items(), self.slices, strict=True):
            right = self.slice_sum(owner, heads, b"")
            is_equal = (found.digest, found.is_sender) == (right.digest, right.is_sender)
            if not is_equal or len(found.words) != part.stop - part.start:
                return {}
        return heads if self.counting(heads) == [*heads] else {}

    def updates(self, said: Said) -> Mapping[bytes, Head | Whole]:
        """Return the updates that count, if these are the messages of a checkpoint."""
        if self.is_cancelled(said):
            return {}
        wholes = self.wholes(said)
        return self.summed(said) or {each: wholes[each] for each in self.counting(wholes)}


def is_sliced(groups: Sequence[Round]) -> bool:
    """Whether a round's members have sent the keys of a sliced round."""
    return any(each.has_pair_keys for each in groups)


def with_masks(weight: int, words: Unsigned, masks: list[Mask]) -> tuple[int, Unsigned]:
    """Add masks to the two lanes of a summand. The words are changed in place."""
    lanes = (weight % (1 << 64)).to_bytes(8, "little"), words
    first, second = masked(lanes, masks, in_place=True)
    assert not isinstance(second, bytes)
    return int.from_bytes(first, "little"), second
