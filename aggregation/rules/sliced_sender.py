"""A member's part in sliced rounds: its update, the sum of its slice, and its answers."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from shoal.aggregation.rules.exact_senders import ExactMaskedSender
from shoal.aggregation.rules.rule import KEYS_TOKENS, Change, Closed, Draft
from shoal.aggregation.rules.sliced_tally import SlicedTally, Step
from shoal.aggregation.sliced.check import ANSWERS, Stage
from shoal.aggregation.sliced.limits import Restraint
from shoal.aggregation.sliced.messages import Head, Lost, Message, Repair, SliceSum, Whole
from shoal.aggregation.sliced.round import with_masks
from shoal.aggregation.sliced.scale import ASK_AGAIN, ASK_WIDE, TooNarrow, Words
from shoal.aggregation.sliced.sketch import Unsigned
from shoal.aggregation.sums.member import Masker
from shoal.aggregation.sums.recovery import Round
from shoal.aggregation.weighting.basis import Weight
from shoal.compression.vectors import Array
from shoal.gossip.terms import DeltaTerms

# After an update that did not fit, a member asks for wide words in this many rounds.
WIDE_ROUNDS = 8


class _Own(NamedTuple):
    """The member's last update, which is kept until its sum is checked."""

    height: int
    weight: int
    unmasked: Callable[[], Unsigned]
    head: Head
    masked: memoryview
    mask_key: bytes

    @property
    def words(self) -> Unsigned:
        """The words without their masks, which are computed again to save memory."""
        return self.unmasked()


class SlicedSender(ExactMaskedSender):
    """Sends what the tally's progress asks of this member, through `keys`."""

    _tally: SlicedTally

    def __init__(
        self, tally: SlicedTally, member: Masker, made: int, weight: Callable[[], Weight]
    ) -> None:
        super().__init__(tally, member, made, weight)
        self._own: _Own | None = None
        self._restraint = Restraint()
        self._asked, self._wide_rounds, self._declined_at = ASK_WIDE, 0, -1
        # The types of the messages that it has sent for one height.
        self._answered: tuple[int, set[type]] = (-1, set())

    def on_change(self, change: Change) -> bool:
        if isinstance(change, Closed) and change.members:
            self._repeats = not any(self._tally.shares.values())
            if found := self._tally.sketches:
                self._restraint = self._restraint.after(found.limits, self._me)
        return super().on_change(change)

    def _open_round(self) -> Round | None:
        return None if self._declined_at == self._tally.terms.height else super()._open_round()

    def _shift(self) -> int:
        if self._declined_at == self._tally.terms.height:
            return ASK_AGAIN
        # Otherwise a member could cancel every round.
        return ASK_WIDE if self._wide_rounds or self._tally.was_cancelled else self._asked

    def next_delta(self, terms: DeltaTerms) -> Draft | None:
        try:
            draft = super().next_delta(terms)
        except TooNarrow:
            # The training stays in the residual, and the member's keys start the round again.
            self._declined_at, self._wide_rounds = self._tally.terms.height, WIDE_ROUNDS
            return None
        return draft and self._own and draft._replace(sliced_bytes=len(self._own.masked))

    def _encode(self, values: Array, weight: Weight) -> bytes:
        begun, tally, (heaviest, kept) = self._open_round(), self._tally, self._restraint
        size, values = min(weight.size, heaviest), values if kept == 1 else kept * values
        round = tally.collecting
        assert begun is not None and round is not None, "it can send"
        self._own = None
        update = Words(values, size, tally.live.trainable, len(round.able))
        words, (masks, mask_key) = update.rounded(round.scale), self._member.masks(begun)
        self._asked, self._wide_rounds = update.asked, max(0, self._wide_rounds - 1)
        masked_weight, masked_words = with_masks(size, words, masks)
        masked = masked_words.data.cast("B")
        head = Head(weight.basis, masked_weight, round.hashes(masked), update.level(round.scale))
        tally.offered = {
            it: masked[part] for it, part in zip(head.hashes, round.slices, strict=True)
        }
        unmasked = partial(update.rounded, round.scale)
        self._own = _Own(begun.height, size, unmasked, head, masked, mask_key)
        self._spoke_at = begun.height
        return head.to_bytes()

    def _owed(self) -> type | None:
        """The type of the message that the others are waiting for."""
        progress, own = self._tally.progress, self._own
        height, verdict = progress.roll.height, progress.verdict
        kind: type | None = None
        if verdict is not None:
            if self._me in verdict.silent:
                kind = ANSWERS[verdict.stage] if own and own.height == height - 1 else Lost
        elif progress.to_add:
            kind = SliceSum
        elif progress.roll.step == Step.WHOLES and own and own.height == height:
            kind = Whole
        is_sent = kind and (
            self._me in progress.said.of(kind)
            or (height == self._answered[0] and kind in self._answered[1])
        )
        return kind if not is_sent and self._me in self._tally.terms.members else None

    def owes_keys(self, *, trains: bool) -> bool:
        return self._owes_keys() or self._owed() is not None

    def keys(self, *, trains: bool) -> Draft | None:
        if self._owes_keys() or (kind := self._owed()) is None:
            return super().keys(trains=trains)
        height = self._tally.terms.height
        if self._answered[0] != height:
            self._answered = height, set()
        self._answered[1].add(kind)
        frame = self._answer(kind).to_bytes()
        if kind is Whole and self._sent is not None:
            return self._sent.draft._replace(frame=frame)
        return Draft(frame, height, 1, KEYS_TOKENS)

    def _answer(self, kind: type) -> Message:
        tally, own = self._tally, self._own
        round, check, verdict = tally.collecting, tally.check, tally.progress.verdict
        if kind is SliceSum:
            assert round is not None
            heads, place = tally.progress.to_add, round.owners.index(self._me)
            words = round.total({who: tally.fetched[it.hashes[place]] for who, it in heads.items()})
            return round.slice_sum(self._me, heads, words.tobytes())
        if kind is Lost or own is None:
            return Lost()
        if kind is Whole or kind is Repair:
            whole: Whole = kind(own.head.basis, own.head.weight, bytes(own.masked), own.head.level)
            return whole
        assert check is not None and verdict is not None
        if verdict.stage == Stage.STATEMENTS:
            return check.statement(self._me, own.mask_key, own.weight, own.words)
        if verdict.stage == Stage.EVIDENCE:
            return check.evidence(self._me, own.mask_key, verdict.cell)
        return check.proof(self._me, own.mask_key, verdict)
