"""One group's round of masked sums: what was said, what may be told, and the sum.

    checkpoint r        holds the keys of those who may take part
    checkpoint r + 1    holds their masked updates, and so decides who took part
    checkpoint r + 2    holds the shares that open the sum

An update is hidden by a mask of its member's own and by one for each pair, which cancel out in the
sum if both take part. Of each member the group then tells either the seed of its own mask, if its
update is in the sum, or the key of its masks with others, if it is not. Never both: that would show
its update. A committed checkpoint says which, and there is only one for each height.

Source: Bonawitz et al., "Practical secure aggregation" (2017), with a server; here the ordered log
of checkpoints takes its place.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from shoal.gossip.delta import DeltaHeader
from shoal.gossip.errors import GossipError
from shoal.gossip.masking.ciphers import (
    derived_key,
    fingerprint,
    key_stream,
    public_key,
    shared_key,
)
from shoal.gossip.masking.groups import MEMBERS_MIN, Group, groups_of, needed
from shoal.gossip.masking.messages import PRINT_BYTES, Keys, Message, Update
from shoal.gossip.masking.ring import LEVEL_MAX, QuantizedUpdate, mask_of, total, width_for
from shoal.gossip.masking.shares import combine


class NotOpened(GossipError):
    """A round has no sum; what its members said stays in their residuals."""


@dataclass(frozen=True, slots=True)
class RoundMessages:
    """What a checkpoint's deltas say, by member."""

    keys: Mapping[bytes, Keys]
    updates: Mapping[bytes, Update]

    @classmethod
    def of(cls, height: int, messages: Iterable[tuple[DeltaHeader, Message]]) -> "RoundMessages":
        """messages: of the cut with this height. Only those made right before it count, and only
        the first of each kind from a member."""
        keys: dict[bytes, Keys] = {}
        updates: dict[bytes, Update] = {}
        for header, message in sorted(messages, key=lambda each: each[0].key):
            if header.height != height - 1:
                continue
            if isinstance(message, Keys):
                keys.setdefault(header.sender, message)
            else:
                updates.setdefault(header.sender, message)
        return cls(keys, updates)


@dataclass(frozen=True, slots=True, eq=False)
class Sum:
    """What `members` said together; said.levels: the sum of their levels, for each parameter."""

    members: tuple[bytes, ...]
    quantized: QuantizedUpdate


@dataclass(frozen=True, eq=False)
class Round:
    """One group in round `height`. keys: of the checkpoint with this height; updates: of the next
    one, {} before it exists."""

    mesh_id: bytes
    height: int
    group: Group
    keys: Mapping[bytes, Keys]
    updates: Mapping[bytes, Update]

    @cached_property
    def label(self) -> bytes:
        """Binds each mask to this round."""
        return self.mesh_id + self.height.to_bytes(8, "big")

    @cached_property
    def able(self) -> tuple[int, ...]:
        """Places of those who may take part: their secrets are shared with the whole group."""
        found = ((place, self.keys.get(member)) for place, member in enumerate(self.group))
        return tuple(p for p, keys in found if keys and len(keys.dealt) == len(self.group))

    @property
    def begins(self) -> bool:
        """Whether enough are able to take part."""
        return len(self.able) >= max(MEMBERS_MIN, needed(len(self.group)))

    @cached_property
    def senders(self) -> tuple[int, ...]:
        """Places of those whose updates are in the sum."""
        width = width_for(len(self.group))
        found = ((place, self.updates.get(self.group[place])) for place in self.able)
        return tuple(place for place, update in found if update and update.width == width)

    @property
    def counts(self) -> bool:
        """Whether enough took part for the sum to be opened."""
        return self.begins and len(self.senders) >= max(MEMBERS_MIN, needed(len(self.group)))

    def keys_at(self, place: int) -> Keys:
        """The keys of a member that is able to take part."""
        return self.keys[self.group[place]]

    def is_valid_share(self, place: int, revealer: int, share: bytes) -> bool:
        """Whether this is the share that `revealer` was dealt of what may be told about `place`."""
        dealt = self.keys_at(place).dealt[revealer]
        return print_of(share) == (dealt.of_seed if place in self.senders else dealt.of_key)

    def open(self, revealed: Mapping[int, Mapping[int, bytes]]) -> Sum:
        """The sum. told: by the place of who tells, the shares of others; raises NotOpened."""
        if not self.counts:
            raise NotOpened("too-few", f"{len(self.senders)} of {len(self.group)} took part")
        secrets = {place: self._secret(place, revealed) for place in self.able}
        absent = [place for place in self.able if place not in self.senders]
        masked = total(self.updates[self.group[place]].quantized for place in self.senders)
        for place in self.senders:
            masked = masked.plus(own_mask(secrets[place], self.label, masked), sign=-1)
            for other in absent:
                # Both of the pair have this key, and only one of them spoke.
                key = pair_key(secrets[other], self.keys_at(place).mask_key, self.label)
                masked = masked.plus(mask_for(key, masked), sign=-sign_of(place, other))
        quantized = masked.reduced(width_for(len(self.group)))
        # Honest levels add up to no more than this.
        most = LEVEL_MAX * len(self.senders)
        members = tuple(self.group[place] for place in self.senders)
        return Sum(
            members,
            QuantizedUpdate(np.minimum(quantized.levels, np.uint8(most)), quantized.magnitudes),
        )

    def _secret(self, place: int, revealed: Mapping[int, Mapping[int, bytes]]) -> bytes:
        """The seed of a member that spoke, or the mask key of another one."""
        shares: dict[int, bytes] = {}
        for revealer in sorted(revealed):
            share = revealed[revealer].get(place)
            if share is not None and self.is_valid_share(place, revealer, share):
                shares[revealer] = share
        name = self.group[place].hex()[:8]
        if len(shares) < needed(len(self.group)):
            raise NotOpened("too-few-shares", f"{len(shares)} of the secret of {name}")
        secret = combine(dict(list(shares.items())[: needed(len(self.group))]))
        keys = self.keys_at(place)
        if place in self.senders:
            right = fingerprint(secret) == keys.seed_print
        else:
            right = public_key(secret) == keys.mask_key
        if not right:
            raise NotOpened("wrong-shares", f"{name} dealt shares that do not give its secret")
        return secret


def rounds_of(
    mesh_id: bytes,
    height: int,
    members: Iterable[bytes],
    keys: Mapping[bytes, Keys],
    updates: Mapping[bytes, Update],
) -> list[Round]:
    """The groups of a round. members: of the checkpoint before it, when the keys were dealt."""
    return [
        Round(mesh_id, height, group, keys, updates) for group in groups_of(members, height - 1)
    ]


def open_all(
    rounds: Iterable[Round], keys: Mapping[bytes, Keys]
) -> tuple[list[Sum], list[NotOpened]]:
    """The sums of a round's groups, and why others have none. keys: of the deltas that open it.

    Groups in which nobody spoke are left out."""
    sums, problems = [], []
    for each in rounds:
        if not each.senders:
            continue
        revealed = {
            place: keys[member].revealed
            for place, member in enumerate(each.group)
            if member in keys
        }
        try:
            sums.append(each.open(revealed))
        except NotOpened as problem:
            problems.append(problem)
    return sums, problems


def print_of(share: bytes) -> bytes:
    """What a share can be recognised by."""
    return hashlib.sha256(b"SHOAL-MASK-SHARE\x01" + share).digest()[:PRINT_BYTES]


def sign_of(place: int, other: int) -> int:
    """Of each pair one adds their mask, and the other takes it off."""
    return 1 if place < other else -1


def pair_key(private: bytes, public: bytes, label: bytes) -> bytes:
    """The key of a pair's mask in one round."""
    return shared_key(private, public, b"SHOAL-MASK-PAIR\x01" + label)


def own_mask(seed: bytes, label: bytes, like: QuantizedUpdate) -> QuantizedUpdate:
    """A member's own mask in one round."""
    return mask_for(derived_key(seed, b"SHOAL-MASK-OWN\x01" + label), like)


def mask_for(key: bytes, like: QuantizedUpdate) -> QuantizedUpdate:
    """A mask for something of this size."""
    tensors = len(like.magnitudes)
    return mask_of(key_stream(key, 4 * tensors + len(like.levels)), tensors)
