"""What a member says of its training, and what leaves its residual, under each rule (rule.py).

Each round goes into the residual. In clear its largest values are said at once, and come back if no
cut takes them. With masked sums the first round after a checkpoint is said, all of it; that leaves
the residual once the sum that holds it is known. Of the rules, only this file needs torch.
"""

from typing import NamedTuple, Protocol

import numpy as np
import torch

from shoal.compression.codec import SparseDelta, encode
from shoal.compression.layout import Layout
from shoal.compression.residual import Residual
from shoal.compression.select import select
from shoal.gossip.delta import DeltaHeader
from shoal.gossip.masking import step as sums
from shoal.gossip.masking.member import Masker
from shoal.gossip.masking.messages import RoundIntent
from shoal.gossip.masking.ring import Levels
from shoal.gossip.rule.masked import MaskedTally
from shoal.gossip.rule.rule import Change, Expired, Summed, Tally
from shoal.gossip.weighting.delta_terms import DeltaTerms, clip_scales

# The header of a delta has at least one token. Keys stand for none, and nobody adds them up.
KEYS_TOKENS = 1
# Rounds whose own levels are kept, until it is certain which of them a sum holds.
SENT_LEVELS_KEPT = 3


class Draft(NamedTuple):
    """A delta without its number and signature. sparse: its frame before it was encoded."""

    frame: bytes
    height: int
    steps: int
    tokens: int
    sparse: SparseDelta | None = None


def sparsify(residual: Residual, terms: DeltaTerms, layout: Layout, steps: int) -> SparseDelta:
    """Choose the largest values of a residual, and subtract them as receivers decode them.

    steps: of the round. Raises NonFiniteError and leaves the residual unchanged.
    """
    kept = select(residual.error, layout, terms.kept_per_chunk)
    residual.subtract(kept, clip_scales(terms, kept, steps))
    return kept


class Sender(Protocol):
    """One member's residual, and the deltas that come of it."""

    residual: Residual
    # The member's rounds since its last starting point, added up.
    local_update: torch.Tensor
    # Whether each of them is followed by a new starting point, and not only news of others.
    starts_each_round: bool
    # How many of its deltas were keys; counted by whoever numbers them.
    keys_made: int

    def absorb(self, delta: torch.Tensor, steps: int, tokens: int) -> None:
        """Take a round into the residual."""

    def next_delta(self, terms: DeltaTerms) -> Draft | None:
        """The next delta, if it is time for one. Raises NonFiniteError."""

    def on_change(self, change: Change) -> bool:
        """Follow the live anchor; returns whether training should start from it anew."""

    def start(self, share: float, out: torch.Tensor) -> None:
        """Write a starting point: the live anchor with a share of the residual."""

    def owes_keys(self) -> bool:
        """Whether others wait for `keys`."""

    def keys(self, *, trains: bool) -> Draft | None:
        """What a member says after each checkpoint, whether it trains or not."""


def sender_of(tally: Tally, member: Masker, made: int) -> Sender:
    """made: the number of this member's deltas so far."""
    if isinstance(tally, MaskedTally):
        return MaskedSender(tally, member, made)
    return ClearSender(tally, member.me)


def _zeros(tally: Tally) -> torch.Tensor:
    """A vector whose memory is taken, and cleared, only where it is first written."""
    return torch.from_numpy(np.zeros(tally.live.schema.layout.total, dtype=np.float32))


class ClearSender:
    """Says something after each round."""

    starts_each_round, keys_made = True, 0

    def __init__(self, tally: Tally, me: bytes) -> None:
        self._tally, self._me = tally, me
        self.residual, self.local_update = Residual(_zeros(tally), 1.0), torch.empty(0)

    def absorb(self, delta: torch.Tensor, steps: int, tokens: int) -> None:
        self.residual.absorb(delta)
        self.local_update, self._steps, self._tokens = delta, steps, tokens

    def next_delta(self, terms: DeltaTerms) -> Draft:
        kept = sparsify(self.residual, terms, self._tally.live.schema.layout, self._steps)
        return Draft(encode(kept), terms.height, self._steps, self._tokens, kept)

    def on_change(self, change: Change) -> bool:
        if isinstance(change, Expired):
            self.residual.restore(change.sparse, change.scales)
        return isinstance(change, DeltaHeader) and change.sender != self._me

    def start(self, share: float, out: torch.Tensor) -> None:
        self._tally.live.starting_point(self.residual.error, share, out=out)

    def owes_keys(self) -> bool:
        return False

    def keys(self, *, trains: bool) -> None:
        return None


class MaskedSender:
    """Says keys after each checkpoint, which open the last sum and hide the next update."""

    # Until a sum is opened, nobody else knows what this member learned.
    starts_each_round = False

    def __init__(self, tally: MaskedTally, member: Masker, made: int) -> None:
        self._tally, self.member = tally, member
        self.residual, self.local_update = Residual(_zeros(tally), 1.0), _zeros(tally)
        # Of earlier runs, every other delta was an update.
        self.keys_made, self._keys_height = made - made // 2, -1
        # By the height of the round.
        self._sent_levels: dict[int, Levels] = {}
        self._steps = self._tokens = 0

    def absorb(self, delta: torch.Tensor, steps: int, tokens: int) -> None:
        self.residual.absorb(delta)
        self.local_update.add_(delta)
        self._steps, self._tokens = self._steps + steps, self._tokens + tokens

    def next_delta(self, terms: DeltaTerms) -> Draft | None:
        begun = next(filter(self.member.is_able, self._tally.begun), None)
        if begun is None or begun.height != terms.height or self._tally.awaits(self.member.me):
            return None
        quantized = sums.quantize(self.residual.error, self._tally.live.schema)
        self._sent_levels[begun.height] = quantized.levels
        for old in sorted(self._sent_levels)[:-SENT_LEVELS_KEPT]:
            del self._sent_levels[old]
        frame = self.member.update(begun, quantized).to_bytes()
        draft = Draft(frame, terms.height, self._steps, self._tokens)
        self._steps = self._tokens = 0
        return draft

    def on_change(self, change: Change) -> bool:
        assert isinstance(change, Summed), "nothing else changes this anchor"
        levels, schema = self._sent_levels.get(change.height), self._tally.live.schema
        if levels is not None and self.member.me in change.step.members:
            sums.take_out(self.residual.error, levels, change.step, schema, change.sign)
        return True

    def start(self, share: float, out: torch.Tensor) -> None:
        self.local_update.zero_()
        self._tally.live.starting_point(self.residual.error, share, out=out)

    def owes_keys(self) -> bool:
        terms = self._tally.terms
        return terms.height != self._keys_height and self.member.me in terms.members

    def keys(self, *, trains: bool) -> Draft | None:
        if not self.owes_keys():
            return None
        tally, terms = self._tally, self._tally.terms
        opened = next((each for each in tally.opening if self.member.me in each.group), None)
        plan = RoundIntent.SEND if any(map(self.member.is_able, tally.begun)) else RoundIntent.WAIT
        plan = plan if trains else RoundIntent.FOLLOW
        keys = self.member.keys(terms.height, terms.members, opened, plan)
        self._keys_height = terms.height
        return Draft(keys.to_bytes(), terms.height, 1, KEYS_TOKENS)
