"""Secure exact rounds of a large model, whose sums travel in slices (aggregation/sliced/).

Checkpoints alternate as in exact_masked.py. That of the updates holds their heads and the owners'
sums. The next one also holds the check of the sum, which it applies only if that has passed.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, NamedTuple

from shoal.aggregation.rules.exact_masked import ExactMaskedRule, ExactMaskedTally, bases_of
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Change, Cut, Deltas, Earlier, Outcome, RollCall
from shoal.aggregation.sliced import messages
from shoal.aggregation.sliced.check import ANSWERS, Check, Committed, Stage, Verdict
from shoal.aggregation.sliced.messages import Head, Lost, Said, SliceSum, Whole
from shoal.aggregation.sliced.round import SlicedRound, is_sliced
from shoal.aggregation.sliced.scale import ASK_AGAIN, Mean
from shoal.aggregation.sums.groups import summands_min
from shoal.aggregation.sums.messages import Keys, WideUpdate, parse_wide_message
from shoal.aggregation.sums.recovery import NotOpened, Round
from shoal.aggregation.weighting.basis import outranked
from shoal.compression.blob import Blob, sha256_of
from shoal.compression.layout import CHUNK
from shoal.gossip.anchor import Anchor
from shoal.gossip.delta import Delta, DeltaHeader
from shoal.gossip.errors import GossipError
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.terms import DeltaTerms

# From this many parameters on, a sketch has at most 3% as many numbers as its update.
PARAMETERS_MIN = 1 << 18
# A member sends up to six messages for one height, some of which may come too late for it.
PENDING_MAX = 16
REJECTED = "a round left the model unchanged, because its sum failed the check"
WRONG_SHARES = "its shares did not give the secret that it had committed to"


@dataclass
class SlicedRule(ExactMaskedRule):
    """Stored rounds that were not sliced are still computed as in the base class."""

    pending_max = PENDING_MAX

    def __post_init__(self) -> None:
        self._committed: tuple[object, Committed] | None = None

    def frame_bytes_max(self, kept_per_chunk: int = CHUNK) -> int:
        return super().frame_bytes_max() + messages.OVERHEAD_BYTES_MAX

    def cut_bytes(self, terms: DeltaTerms, count: int) -> float:
        return 8 * self.schema.layout.total

    def _message(self, delta: Delta) -> Any:
        if delta.frame[:1] in (b"K", b"U"):
            return parse_wide_message(delta.frame, self.schema, len(self.full), is_sliced=True)
        return messages.parse(delta.frame)

    def _decode(self, delta: Delta) -> Any:
        return self._message(delta)

    def _said(self, cut: Deltas) -> Said:
        return Said((each.header, self._message(each)) for each in cut)

    def sliced(self, groups: list[Round], terms: DeltaTerms) -> SlicedRound | None:
        """Return the round of these groups, whose keys came with these terms, if it is sliced."""
        size = self.schema.layout.total
        return SlicedRound(groups, terms.members, size) if is_sliced(groups) else None

    def committed(self, base: DeltaIndex, earlier: Earlier) -> Committed | None:
        """Return the sliced round whose updates the newest cut may hold."""
        opening, _ = self.rounds(base, earlier)
        if not opening or not (found := self.sliced(opening, base.terms(base.height - 1))):
            return None
        cut, known = earlier[base.height], self._committed
        key = base.settled.digest, *(each.header.id for each in cut)
        if known is None or known[0] != key:
            known = self._committed = key, Committed(found, self._said(cut))
        return known[1]

    def _updates_of_round(
        self, terms: DeltaTerms, cut: Deltas, mesh: MeshParameters
    ) -> list[DeltaHeader]:
        if not any(map(self._belongs_to_sliced_round, cut)):
            return [*super()._updates_of_round(terms, cut, mesh)]
        if any(each.header.height != terms.height for each in cut):
            raise GossipError("bad-round", "the round has an outdated message")
        said = self._said(cut)
        kind = Head if said.of(Head) else Whole
        updates: Mapping[bytes, Any] = said.of(kind)
        is_cancelled = any(each.shift == ASK_AGAIN for each in said.of(Keys).values())
        if is_cancelled or len(updates) < summands_min(len(terms.members)):
            return []
        return [] if outranked(bases_of(updates.items())) else said.headers(kind, updates)

    def _belongs_to_sliced_round(self, delta: Delta) -> bool:
        found = self._message(delta)
        return (
            bool(found.pair_keys) if isinstance(found, Keys) else not isinstance(found, WideUpdate)
        )

    def apply_cut(
        self, base: DeltaIndex, anchor: Anchor, cut: Deltas, terms: DeltaTerms, earlier: Earlier
    ) -> Outcome:
        said, committed = self._said(cut), self.committed(base, earlier)
        if heads := said.of(Head):
            begun = self.sliced(self.rounds(base, earlier)[1], base.terms(base.height))
            if begun is None or begun.summed(said).keys() != heads.keys():
                raise GossipError("bad-round", "the round lacks the sums of some updates' slices")
        if committed is None or not committed.groups:
            return super().apply_cut(base, anchor, cut, terms, earlier)
        for delta in cut:
            self.require_valid(delta, base)
        try:
            check = committed.check(said)
        except NotOpened as error:
            outcome = self._applied(base, anchor, cut, terms, (), {}, None, (str(error),))
            if error.reason == "wrong-shares":
                return replace(outcome, blamed={error.member: WRONG_SHARES})
            return replace(outcome, silent=frozenset([error.member]))
        verdict, mean = check.verdict(said), None
        if (total := verdict.total()) is not None:
            mean = Mean(total.words, total.weight, anchor.trainable, check.round.scale)
        bases, problems = bases_of(committed.updates.items()), () if mean else (REJECTED,)
        outcome = self._applied(base, anchor, cut, terms, check.senders, bases, mean, problems)
        return replace(outcome, blamed=verdict.blamed, silent=verdict.silent)

    def tally(self, me: bytes, index: DeltaIndex, committed: Anchor) -> "SlicedTally":
        return SlicedTally(self, me, index, committed)


class Step(IntEnum):
    """What a round that has begun is waiting for."""

    HEADS = 0
    SUMS = 1
    WHOLES = 2
    NOTHING = 3


class Slice(NamedTuple):
    """The slice of a member's update that this member has to add."""

    member: bytes
    sha256: bytes
    size: int

    def matches(self, words: Blob) -> bool:
        """Whether these are its words."""
        return len(words) == self.size and sha256_of(words) == self.sha256


class Progress(NamedTuple):
    """The state of the open round. It is replaced as a whole, so that any thread can read it.

    cut: what the next checkpoint should hold. wanted: the slices to fetch. to_add: the heads whose
    slices this member holds, once it is time to add them. verdict: of the sum that is being opened.
    """

    roll: RollCall
    said: Said
    cut: Iterable[DeltaHeader]
    wanted: tuple[Slice, ...] = ()
    to_add: Mapping[bytes, Head] = {}
    verdict: Verdict | None = None


class SlicedTally(ExactMaskedTally):
    """Collects keys, or the updates of the round `collecting`, or the check of the last one."""

    rule: SlicedRule
    progress: Progress

    def __init__(self, rule: SlicedRule, me: bytes, index: DeltaIndex, committed: Anchor) -> None:
        self._me = me
        # Of the newest checkpoint: what it proves about members, and who let its sum fail.
        self.blamed: Mapping[bytes, str] = {}
        self.silent = frozenset[bytes]()
        super().__init__(rule, index, committed)

    def _move_to(self, committed: Anchor, earlier: Earlier | None) -> None:
        self._committed = None if earlier is None else self.rule.committed(self.index, earlier)
        self.check: Check | None = None
        # Whether the newest checkpoint has cancelled a round for the width of its words.
        self.was_cancelled = False
        # By their hashes: the slices of this member's update, and those that it has fetched.
        self.offered: Mapping[bytes, memoryview] = {}
        self.fetched: dict[bytes, Blob | memoryview] = {}
        # The senders when the wait for heads ended, and whether that for the sums has.
        self._closed: frozenset[bytes] | None = None
        self._gave_up = False
        super()._move_to(committed, earlier)
        self.collecting = self.rule.sliced([*self.begun], self.terms)
        self._refresh()

    def _rounds(self, earlier: Earlier) -> tuple[list[Round], list[Round]]:
        opening, begun = super()._rounds(earlier)
        self.was_cancelled = any(
            it.shift == ASK_AGAIN for each in begun for it in each.keys.values()
        )
        return opening if self._committed is None else [*self._committed.groups], begun

    def commit(
        self,
        base: DeltaIndex,
        outcome: Outcome,
        unknown: Deltas,
        expired: Deltas,
        earlier: Earlier | None,
    ) -> list[Change]:
        self.blamed = outcome.blamed
        self.silent = frozenset() if any(outcome.shares.values()) else outcome.silent
        return super().commit(base, outcome, unknown, expired, earlier)

    def add(self, opened: tuple[DeltaHeader, Any]) -> list[Change]:
        changes = super().add(opened)
        self._refresh()
        return changes

    def add_slice(self, wanted: Slice, words: Blob | None) -> None:
        """Take a slice that has the right hash. None means that it cannot be fetched."""
        if wanted in self.progress.wanted:
            if words is None:
                self._gave_up = True
            else:
                self.fetched[wanted.sha256] = words
            self._refresh()

    def end_step(self, roll: RollCall) -> None:
        """Stop waiting for the members that this roll call lacks."""
        if (roll.height, roll.step) == (self.terms.height, self.progress.roll.step):
            self._gave_up |= roll.step == Step.SUMS
            self._closed = self._closed or frozenset(each.sender for each in self.updates())
            self._refresh()

    def roll_call(self, mesh: MeshParameters) -> RollCall:
        return self.progress.roll

    def _for_cut(self) -> list[DeltaHeader]:
        return sorted(self.progress.cut, key=lambda header: header.key)

    def updates(self) -> list[DeltaHeader]:
        return [
            each for (_, is_update), each in self._first(self.progress.said).items() if is_update
        ]

    def covers(self, cut: Cut, held: Cut) -> bool:
        keys = {each.key for each in cut}
        if self._committed is not None and self._committed.groups:
            return keys >= {each.key for each in held}
        # The owners have waited for the updates, so a valid cut with their sums is fair.
        is_sum = (isinstance(it, SliceSum) and header.key in keys for header, it in self._pending())
        is_summed = (
            self.collecting and sum(is_sum) >= len(self.collecting.owners) and self._has_heads(keys)
        )
        return bool(is_summed) or super().covers(cut, held)

    def _has_heads(self, keys: set[tuple[bytes, int]]) -> bool:
        return any(isinstance(it, Head) and header.key in keys for header, it in self._pending())

    def _first(self, said: Said) -> dict[tuple[bytes, bool], DeltaHeader]:
        """Each member's first keys and first update that fits, as `_current` in the base class."""
        keys, round = said.headers(Keys, said.of(Keys)), self.collecting
        updates = said.headers(Whole, round.wholes(said)) if round else []
        updates += said.headers(Head, round.heads(said)) if round else []
        return {(it.sender, False): it for it in keys} | {(it.sender, True): it for it in updates}

    def _refresh(self) -> None:
        current = [each for each in self._pending() if each[0].height == self.terms.height]
        said = Said(current)
        roll, keys = self._roll(self._first(said)), said.headers(Keys, said.of(Keys))
        progress = Progress(roll, said, keys)
        if self.collecting is not None:
            progress = self._while_collecting(progress, self.collecting)
        elif self._committed is not None and self._committed.groups:
            kinds = (Keys, Lost, *ANSWERS.values())
            progress = progress._replace(
                cut=[it for it, found in current if isinstance(found, kinds)]
            )
            progress = self._while_checking(progress, self._committed)
        self.progress = progress

    def _while_collecting(self, progress: Progress, round: SlicedRound) -> Progress:
        roll, said, keys = progress[:3]
        heads, wholes, sums = round.heads(said), round.wholes(said), round.sums(said)
        restarted = frozenset(said.of(Keys))

        def waiting(step: Step, sent: Iterable[bytes], expected: Iterable[bytes]) -> RollCall:
            return roll._replace(
                step=step, sent=frozenset(sent), expected=frozenset(expected), is_enough=True
            )

        if round.is_cancelled(said):
            return progress._replace(roll=waiting(Step.NOTHING, restarted, restarted))
        if summed := round.summed(said):
            cut = [*keys, *said.headers(Head, summed), *said.headers(SliceSum, sums)]
            members = {each.sender for each in cut}
            return Progress(waiting(Step.NOTHING, members, members), said, cut)
        closed, wanted = self._closed, self._slices(round, heads)
        # A member that has restarted no longer has its slices, and sums that differ stay so.
        is_stuck = (
            self._gave_up or wholes or restarted & heads.keys() or len(sums) == len(round.owners)
        )
        if closed is not None and (is_stuck or closed - heads.keys() or not round.counting(closed)):
            roll = waiting(Step.WHOLES, restarted | wholes.keys(), closed)
            roll = roll._replace(due_bytes=len(closed) * round.slices[-1].stop)
            return Progress(roll, said, [*keys, *said.headers(Whole, wholes)])
        to_add = {}
        if closed is None:
            return Progress(roll._replace(is_last=False), said, keys, wanted)
        if self._me in round.owners and not closed.intersection(each.member for each in wanted):
            to_add = {each: heads[each] for each in round.counting(closed)}
        roll = waiting(Step.SUMS, sums, round.owners)
        roll = roll._replace(is_last=False, needs_all=True, due_bytes=2 * round.slices[-1].stop)
        return Progress(roll, said, keys, wanted, to_add)

    def _slices(self, round: SlicedRound, heads: Mapping[bytes, Head]) -> tuple[Slice, ...]:
        if self._me not in round.owners or self._gave_up:
            return ()
        part = round.slices[place := round.owners.index(self._me)]
        if own := heads.get(self._me):
            if (words := self.offered.get(own.hashes[place])) is None:
                self._gave_up = True
                return ()
            self.fetched[own.hashes[place]] = words
        found = (Slice(who, it.hashes[place], part.stop - part.start) for who, it in heads.items())
        return tuple(each for each in found if each.sha256 not in self.fetched)

    def _while_checking(self, progress: Progress, committed: Committed) -> Progress:
        roll, said = progress[:2]
        try:
            self.check = self.check or (committed.check(said) if committed.may_open(said) else None)
        except NotOpened:
            return progress
        if self.check is None:
            return progress
        verdict = self.check.verdict(said)
        awaited = verdict.silent.difference(said.of(Lost))
        repairs = len(self.check.senders) if verdict.stage == Stage.REPAIRS else 0
        due_bytes = repairs * committed.round.slices[-1].stop
        roll = roll._replace(step=verdict.stage, sent=roll.sent - awaited, due_bytes=due_bytes)
        return progress._replace(roll=roll, verdict=verdict)
