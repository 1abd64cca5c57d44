"""Tests the other members' updates after a checkpoint: objects to harm, and reports differences.

measurements.py measures, aggregation/weighting/screening.py judges, and the ledger records the
verdicts (consensus/ledger/oversight.py). Nothing here affects attestation. The mesh parameter
`screening` turns findings into votes to suspend a member, and `evict_harmful` to expel it.
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import structlog

from shoal.aggregation.weighting import response
from shoal.aggregation.weighting import screening as tests
from shoal.aggregation.weighting.screening import (
    EXPULSION_STRIKES,
    HARMFUL,
    STRIKES,
    Effect,
    Finding,
    Results,
)
from shoal.consensus.ledger.changes import NOBODY, Change, ChangeKind, objection
from shoal.consensus.ledger.oversight import COST_UNKNOWN, JUDGES_MIN, WHOLE_LOSS, CostReport
from shoal.node.common.signals import Watch
from shoal.node.daemon.collapses import Collapses
from shoal.node.daemon.measurements import Contributions, Measurements
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.trainer import TrainingFailed
from shoal.node.daemon.trajectory import Trajectory
from shoal.node.identity.identity import short
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.training.scores import ScreeningLoss

log = structlog.get_logger()

# The share of the training time that tests may take while no member is suspected.
TIME_SHARE, PROGRAM_ALLOWANCE_S = 0.1, 2.0
# Whatever it costs, the loss is also tested at checkpoint 1 and each time the run has grown by this
# factor. Harm shows only once the model has learned more than rates, which takes an unknown time.
# It is then found within a fixed multiple of that time, at a cost that vanishes in a long run.
GROWTH = 4
# One test covers this many members, besides any suspects.
MEMBERS_MAX = 6
# After an update of absurd size, training waits this long for the other members' objections. So
# does the end of a run after any finding, and for members that test this many times more slowly.
HOLD_S, SLOWER = 10.0, 4
# The most checkpoints that are skipped after a loss could not be measured.
PAUSE_MAX = 64
# A cost is reported again once it has changed by this share.
COST_CHANGE = 0.2
# The tests that can suspend a member, and those that only show that it differs.
HARM, RISE, SIZE, RESPONSE, CHECK = CONCLUSIVE = "harm", "rise", "size", "response", "check"
LOSS, DIRECTION, SLOPE = DIFFERING = "loss", "direction", "slope"
# The tests that count toward an expulsion.
MUTED = "muted"
EXPELLING = HARM, LOSS, MUTED


class _End(NamedTuple):
    """Where and when a run has ended. run: the number of its restore, and its length."""

    run: tuple[int, int] = (0, 0)
    height: int = 0
    time: float = 0.0


class Screening:
    """One member's tests of the others."""

    def __init__(self, state: NodeState, vote: Callable[[Change], None]) -> None:
        """`vote` signs and submits a change, unless the ledger would refuse it."""
        self._state, self._vote, self._measure = state, vote, Measurements(state)
        self._findings: dict[str, Mapping[bytes, Finding]] = {
            test: {} for test in (*CONCLUSIVE, *DIFFERING, MUTED)
        }
        self._due: dict[str, asyncio.Queue[Contributions]] = {
            LOSS: asyncio.Queue(1),
            RESPONSE: asyncio.Queue(response.ROUNDS_MAX),
        }
        # The rounds since the start, a restore or the first update of a new member.
        # Sketched rounds cannot be compared with whole ones, so each kind has its list.
        self._trajectories: dict[bool, Trajectory] = {}
        # The number of these rounds, and the numbers of those that were compared.
        self._followed, self._compared = 0, [0]
        # The effects of sketched updates on the loss, with this node's own rates if it has them.
        self._recent: tests.Recent = {}
        self._slopes_left = response.DIRECTION_ROUNDS
        self._restores = 0
        self._senders: set[bytes] = set()
        # The members whose responses are negated, which may include this node.
        self._mirrors: set[bytes] = set()
        # What this node has last measured of the members that differ.
        self._reports: dict[bytes, CostReport] = {}
        self._largest: dict[bytes, float] = {}
        self._sized = self._testing = self._pause = self._resumes_at = 0
        self._overdue_at, self._held_until = 1, 0.0
        # The newest checkpoint whose tests have begun, the tests in progress, and until when the
        # other members may need to reach a verdict.
        self._begun = self._running = 0
        self._verdict_until, self._end = 0.0, _End()
        self._expelling: set[Change] = set()
        self._suspended: Collection[bytes] = ()
        self._collapses = Collapses(state)
        # The newest round whose members can be tested, and how far the search for the culprit of a
        # collapse has come: the height that it began with, and the last that it has finished.
        self._latest: Contributions | None = None
        self._sought = self._searched = 0

    @property
    def findings(self) -> dict[bytes, Finding]:
        """The members against which this node has evidence that no population would produce."""
        every = (pair for test in CONCLUSIVE for pair in self._findings[test].items())
        return dict(sorted(every, key=lambda pair: pair[1].strikes))

    def shown_findings(self) -> dict[bytes, Finding]:
        """Return the findings for the status, which says that they lead to a suspension."""
        return self.findings if self._state.mesh.now().screening else {**self._findings[CHECK]}

    def strikes(self) -> dict[bytes, int]:
        """Return the strikes that count toward an expulsion. Any harm to the loss does."""
        every = (pair for test in EXPELLING for pair in self._findings[test].items())
        ranked = sorted((each.strikes, member) for member, each in every)
        return {member: strikes for strikes, member in ranked} if self._expels else {}

    def heights(self) -> list[int]:
        """Return the checkpoints that a test or a later restore may need."""
        testing = [self._testing - 1, self._testing] if self._testing else []
        clean = (each.clean for each in self.findings.values())
        return [*clean, *testing, *self._collapses.heights()]

    def useful_heights(self) -> list[int]:
        """Return the checkpoints that the test of responses needs, if the disk budget allows."""
        trajectories = self._trajectories.values() if self._is_following else ()
        return [height for each in trajectories for height in each.heights()]

    @property
    def _may_object(self) -> bool:
        return "ledger.objections" in self._state.disclosed and not self._state.is_suspended

    @property
    def _suspends(self) -> bool:
        state = self._state
        judges = state.member.replica.ledger.judges(state.node_id)
        return state.mesh.now().screening and len(judges) >= JUDGES_MIN and self._may_object

    @property
    def _expels(self) -> bool:
        state = self._state
        # In a program's own loss, any other population looks harmful.
        if not state.mesh.now().evict_harmful or state.settings.train.program:
            return False
        return state.node_id in state.member.replica.validators.keys and self._may_object

    def holds_training(self) -> bool:
        """Whether the newest round had an update of absurd size, which is about to be undone."""
        if not self._suspends or (newest := self._measure.lengths()) is None:
            return False
        height, (norms, shares, doubtful) = newest
        if height != self._sized:
            self._sized, self._held_until = height, 0.0
            for member, length in norms.items():
                self._largest[member] = max(length, self._largest.get(member, 0.0))
            members = self._state.model.conditions.members
            self._largest = {n: it for n, it in self._largest.items() if n in members}
            if len(self._largest) > JUDGES_MIN and (
                results := tests.by_size(norms, self._largest, shares, height)
            ):
                self._held_until = time.monotonic() + HOLD_S
                results.pop(self._state.node_id, None)
                self._record(SIZE, (), tests.doubted(results, doubtful), height)
        return time.monotonic() < self._held_until

    @property
    def _is_at_end(self) -> bool:
        return 0 < self._state.run_tokens() <= self._state.model.conditions.tokens

    def holds_end(self) -> bool:
        """Whether the run has reached its end, but a verdict may still undo it."""
        state, now = self._state, asyncio.get_running_loop().time()
        takes_part = state.mesh.now().screening and self._may_object and state.trainer
        if not (takes_part and self._is_at_end and state.model.tally.is_applied()):
            return False
        # Later checkpoints only change the members or their keys.
        if (run := (state.model.conditions.restored.number, state.run_tokens())) != self._end.run:
            self._end = _End(run, state.model.height, state.committed_at)
        if self._running or any(not each.empty() for each in self._due.values()):
            return True
        objections = state.member.replica.ledger.oversight.objections
        is_open = self._begun < self._end.height or objections or self._is_suspicious
        return bool(is_open) and now < max(self._end.time + HOLD_S, self._verdict_until)

    @property
    def _is_suspicious(self) -> bool:
        """Whether this node has found the model worse, or a contributor, which may be itself."""
        if self._collapses.has_risen() or self._collapses.sound_height() is not None:
            return True
        found = tests.found(*(self._findings[test] for test in CONCLUSIVE)) | self._mirrors
        return not found.isdisjoint(self._state.member.replica.ledger.contributors)

    def on_checkpoint(self, found: CertifiedCheckpoint) -> None:
        """Begin the tests of the newest checkpoint."""
        state, tally = self._state, self._state.model.tally
        self._begun = found.height
        self._collapses.on_checkpoint()
        state.evaluated.notify()
        if state.model.base.height != found.height - 1:
            return
        if tally.blamed or tally.silent:
            self._record(CHECK, (), tests.by_check(tally.blamed, tally.silent), found.height)
        if state.trainer is None or not (self._suspends or self._expels):
            return
        self.holds_training()
        if found.conditions.restored.number != self._restores:
            self._findings |= {test: {} for test in DIFFERING}
            self._recent = {}
            self._restores, self._senders, self._reports = (
                found.conditions.restored.number,
                set(),
                {},
            )
        cut = Contributions(state, found)
        if len(cut.members - {state.node_id}) < (JUDGES_MIN if self._suspends else 1):
            return
        is_user_code = state.settings.train.program or state.genesis.workload.runs_user_code
        if is_user_code and self._suspends:
            self._follow(cut)
        # Differential privacy does not cover what follows from validation data.
        if state.genesis.budget:
            return
        self._latest = cut if cut.sketches else None
        is_due = found.height >= self._overdue_at or self._is_affordable or self._suspects()
        if found.height >= self._resumes_at and (is_due or cut.unstated):
            self._queue(LOSS, cut)
            while self._overdue_at <= found.height:
                self._overdue_at *= GROWTH

    def _follow(self, cut: Contributions) -> None:
        """Queue rounds since the start, a restore or the arrival of a member, ever more rarely."""
        if cut.members - self._senders:
            self._senders |= cut.members
            self._trajectories, self._mirrors, self._followed, self._compared = {}, set(), 0, [0]
            self._slopes_left = response.DIRECTION_ROUNDS
        self._followed += 1
        is_due = response.is_compared(self._followed, self._compared[-1]) or self._is_at_end
        if is_due and self._is_following:
            self._compared.append(self._followed)
            self._queue(RESPONSE, cut)

    @property
    def _is_following(self) -> bool:
        """Whether further rounds can show a member that differs, or one that negates."""
        if (count := len(self._compared) - 1) < response.DIRECTION_ROUNDS:
            return True
        every = [each.rounds for each in self._trajectories.values()]
        return count < response.ROUNDS_MAX and (not every or any(map(response.opponents, every)))

    @property
    def _is_affordable(self) -> bool:
        facts = self._state.facts
        if not self._state.settings.train.program:
            return self._measure.spent_s <= TIME_SHARE * facts.computing_seconds
        # A small program spends most of its time waiting, and its whole run may take seconds.
        elapsed_s = asyncio.get_running_loop().time() - facts.began_at
        return self._measure.spent_s <= PROGRAM_ALLOWANCE_S + TIME_SHARE * elapsed_s

    def _queue(self, test: str, cut: Contributions) -> None:
        if self._due[test].full():
            self._due[test].get_nowait()
        self._due[test].put_nowait(cut)

    def _suspects(self) -> set[bytes]:
        """The members with a harmful result that awaits a verdict, or with another's objection."""
        ledger = self._state.member.replica.ledger
        accused = {each for each, _ in ledger.oversight.objections}
        harmful, costly = (
            {member for member, each in self._findings[test].items() if each.strikes >= HARMFUL}
            for test in (HARM, LOSS)
        )
        undecided = {n for n, it in self.strikes().items() if HARMFUL <= it < EXPULSION_STRIKES}
        if self._suspends:
            undecided |= accused | harmful | (costly - self._reports.keys())
        return undecided & ledger.contributors.keys()

    def _differing(self) -> set[bytes]:
        """The members whose cost this node measures."""
        # The ledger remembers them after a restart.
        record, me = self._state.member.replica.ledger.oversight, self._state.node_id
        reports = record.reports.items() if record else ()
        reported = {member for (member, by), each in reports if by == me and each.cost}
        found = tests.found(*(self._findings[test] for test in DIFFERING))
        return (reported | found) - tests.found(self.findings)

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_testing(LOSS, self._by_loss))
            group.create_task(self._keep_testing(RESPONSE, self._by_response))
            state = self._state
            watch = Watch(state.ledger_changed, state.checkpoint_written, state.evaluated)
            while True:
                await watch.wait()
                self._object()

    async def _keep_testing(
        self, test: str, judge: Callable[[Contributions, Sequence[bytes]], Awaitable[None]]
    ) -> None:
        while True:
            cut = await self._due[test].get()
            others = [each for each in cut.members if each != self._state.node_id]
            drawn = random.sample(others, min(len(others), MEMBERS_MAX))
            members = sorted({*drawn, *(self._suspects() | self._differing()).intersection(others)})
            if cut.height < self._state.model.conditions.restored.height:
                continue
            self._running += 1
            began = asyncio.get_running_loop().time()
            with suppress(TrainingFailed):
                await judge(cut, members)
            self._running -= 1
            now = asyncio.get_running_loop().time()
            self._verdict_until = max(self._verdict_until, now + HOLD_S + SLOWER * (now - began))
            self._state.evaluated.notify()

    async def _by_loss(self, cut: Contributions, members: Sequence[bytes]) -> None:
        self._testing = cut.height
        try:
            if (loss := await self._measure.loss(cut)) is None:
                # Most programs cannot evaluate, so they are asked ever more rarely.
                self._pause = min(2 * self._pause or 1, PAUSE_MAX)
                self._resumes_at = cut.height + self._pause
                return
            self._pause, effects, own = 0, {}, {}
            untrained = self._state.facts.evaluations.get(0, math.inf)
            if cut.sketches and loss.with_own_rates is not None and loss.ordinary > untrained:
                # The loss of a ruined model is flat, so the slopes before the round show more.
                cut.probed = cut.height - 1
            # With too few others to tell what is ordinary, this node's own update shows it.
            reference = cut.members & {self._state.node_id} if len(members) < JUDGES_MIN else ()
            for member in (*members, *reference):
                without = await self._measure.loss_without(cut, member, tests.REMOVED_SHARE, loss)
                if without is None:
                    return
                effects[member] = Effect(without[0].ordinary, without[1])
                own[member] = Effect(without[0].with_own_rates or 0.0, without[1])
            if cut.sketches and not await self._add_errors(cut, loss, effects, own):
                return
            results, harms = self._judged(cut, LOSS, loss.ordinary, effects), {}
            self._record(LOSS, members, results, cut.height)
            if loss.with_own_rates is not None:
                harms = tests.confirmed(self._judged(cut, HARM, loss.with_own_rates, own), results)
                harms = tests.strongest(harms, self._lasting(cut, loss, own))
                if cut.sketches:
                    self._recent = tests.with_effects(self._recent, loss.with_own_rates, own)
            elif self._collapses.sound_height() is not None:
                shares = cut.sketches.shares() if cut.sketches else {}
                is_repeated = self._collapses.is_repeated
                harms = tests.after_collapse(results, shares, is_repeated=is_repeated)
            if cut.sketches and loss.with_own_rates is None:
                if self._slopes_left:
                    self._record(SLOPE, members, self._first(cut, loss, effects), cut.height)
                    self._slopes_left -= 1
                self._recent = tests.with_effects(self._recent, loss.ordinary, effects)
            if harms or loss.with_own_rates is not None:
                self._record(HARM, members, tests.doubted(harms, cut.unstated), cut.height)
            if self._expels:
                await self._by_full_trust(cut, members, loss)
            for member in self._differing().intersection(members if self._suspends else ()):
                cost = await self._cost(cut, member, loss, effects[member].loss)
                self._report(member, CostReport(cut.height, cost))
        finally:
            self._testing, self._searched = 0, cut.height
            self._state.evaluated.notify()

    def _lasting(
        self, cut: Contributions, loss: ScreeningLoss, effects: Mapping[bytes, Effect]
    ) -> Results:
        """Judge sketched effects together with those of the tests before."""
        if not cut.sketches or (value := loss.with_own_rates) is None:
            return {}
        recent = tests.with_effects(self._recent, value, effects)
        results = tests.by_mean_loss(value, recent, effects, len(cut.members), cut.height)
        results.pop(self._state.node_id, None)
        return results

    def _first(
        self, cut: Contributions, loss: ScreeningLoss, effects: Mapping[bytes, Effect]
    ) -> Results:
        """Judge the first sketched effects on an ordinary loss."""
        if not self._slopes_left or loss.with_own_rates is not None:
            return {}
        recent = tests.with_effects(self._recent, loss.ordinary, effects)
        results = tests.by_first_slopes(
            loss.ordinary, recent, effects, len(cut.members), cut.height
        )
        results.pop(self._state.node_id, None)
        return results

    async def _add_errors(
        self, cut: Contributions, loss: ScreeningLoss, *both: dict[bytes, Effect]
    ) -> bool:
        """Give sketched effects their errors, if they might count. Returns False if that fails."""
        results = (
            tests.by_loss(value, effects, len(cut.members), cut.height)
            for value, effects in zip(loss, both, strict=True)
            if value is not None
        )
        first = self._first(cut, loss, both[0])
        may_count = any(it.strikes for each in (*results, first) for it in each.values())
        if not (may_count or self._lasting(cut, loss, both[1])):
            return True
        errors = await self._measure.slope_errors(cut, both[0].keys())
        for member, pair in (errors or {}).items():
            for effects, error in zip(both, pair, strict=True):
                effects[member] = effects[member]._replace(error=tests.REMOVED_SHARE * error)
        return errors is not None

    async def _by_full_trust(
        self, cut: Contributions, members: Sequence[bytes], loss: ScreeningLoss
    ) -> None:
        losses = {}
        for member in (each for each in members if cut.trust[each] <= tests.MUTED_TRUST):
            removed = 1 - 1 / cut.trust[member]
            if whole := await self._measure.loss_without(cut, member, removed, loss):
                losses[member] = whole[0].ordinary
        results = tests.by_full_trust(loss.ordinary, losses, cut.height)
        self._record(MUTED, members, results, cut.height)

    def _judged(
        self, cut: Contributions, test: str, loss: float, effects: Mapping[bytes, Effect]
    ) -> Results:
        shown = {
            short(n): [round(loss - it.loss, 4), round(it.norm, 3), round(it.error, 4)]
            for n, it in effects.items()
        }
        log.info(
            "members.screened", test=test, height=cut.height, loss=round(loss, 4), effects=shown
        )
        results = tests.by_loss(loss, effects, len(cut.members), cut.height, is_first=cut.is_first)
        results.pop(self._state.node_id, None)
        return results

    async def _cost(
        self, cut: Contributions, member: bytes, loss: ScreeningLoss, lowest: float
    ) -> int:
        """Return what a member costs, from the lowest loss on the way against its pull."""
        if cut.sketches:
            # A slope does not show how far that way goes, and a single one is noisy.
            if loss.with_own_rates is None:
                farthest = tests.REMOVED_MULTIPLES[-1]
                lowest = tests.mean_effect(loss.ordinary, self._recent[member], farthest).loss
            return COST_UNKNOWN if tests.cost(loss.ordinary, lowest) else 0
        for multiple in tests.REMOVED_MULTIPLES:
            without = await self._measure.loss_without(cut, member, multiple, loss)
            if without is None or without[0].ordinary >= lowest:
                break
            lowest = without[0].ordinary
        return round(WHOLE_LOSS * tests.cost(loss.ordinary, lowest))

    async def _by_response(self, cut: Contributions, members: Sequence[bytes]) -> None:
        del members  # A trend needs every round of a member.
        trajectory = self._trajectories.setdefault(cut.sketches is None, Trajectory(self._measure))
        if not await trajectory.add(cut):
            return
        rounds, me = trajectory.rounds, self._state.node_id
        if len(rounds) <= response.DIRECTION_ROUNDS and me in rounds[-1].members:
            results = response.by_direction(rounds[-1], me, cut.height)
            self._record(DIRECTION, rounds[-1].members, results, cut.height)
        if (self._pause or self._state.genesis.budget) and len(rounds) >= response.DIRECTION_ROUNDS:
            for member in self._differing() - self._reports.keys():
                self._report(member, CostReport(cut.height, COST_UNKNOWN))
        # The cost of sketched pulls grows with the number of rounds, but they can be made up for.
        is_overdue = self._is_at_end or len(rounds) % response.ROUNDS_MIN == 0
        if not (response.suspects(rounds) and (is_overdue or self._is_affordable)):
            return
        if path := await trajectory.path():
            results = await asyncio.to_thread(response.by_response, rounds, path, cut.height)
            self._mirrors |= results.keys()
            results.pop(me, None)
            # An objection that has been made is renewed until enough members agree.
            self._record(RESPONSE, (), results, cut.height)

    def _report(self, member: bytes, report: CostReport) -> None:
        record = self._state.member.replica.ledger.oversight
        known = record.reports.get((member, self._state.node_id))
        before = self._reports.setdefault(member, known or CostReport())
        if abs(report.cost - before.cost) > COST_CHANGE * before.cost:
            self._reports[member] = report
            log.info("member.differs", member=short(member), cost_permille=report.cost)
            self._object()

    def _record(self, test: str, tested: Sequence[bytes], results: Results, height: int) -> None:
        self._findings[test] = tests.with_results(self._findings[test], tested, results, height)
        is_harm = test in CONCLUSIVE or (test in EXPELLING and self._expels)
        for member, (strikes, evidence) in results.items() if is_harm else ():
            if strikes and self._findings[test][member].strikes >= HARMFUL:
                log.warning("member.harmful", member=short(member), evidence=evidence)
        self._object()

    def _object(self) -> None:
        """Submit the objections and reports that the ledger lacks, for example in a new term."""
        self._blame_rise()
        self._suspend()
        self._undo_collapse()
        if self._expels:
            self._expel()

    def _blame_rise(self) -> None:
        """If all members' loss runs away, blame the member that raises this node's most often."""
        member = tests.worst(self._findings[LOSS])
        # Others may only differ. They are judged again once the worst one is undone.
        pending = self._findings[RISE].keys() & self._state.member.replica.ledger.contributors
        if member is None or pending or member in self._findings[RISE]:
            return
        if rise := self._collapses.shared_rise(is_at_end=self._is_at_end):
            _, clean, own = self._findings[LOSS][member]
            blamed = Finding(STRIKES, clean, f"{rise}, and {own}")
            self._findings[RISE] = {**self._findings[RISE], member: blamed}
            log.warning("member.harmful", member=short(member), evidence=blamed.evidence)

    def _undo_collapse(self) -> None:
        state, latest = self._state, self._latest
        record, restored = state.member.replica.ledger.oversight, state.model.conditions.restored
        is_decided = record.restore.number > restored.number
        if is_decided or record.causes(record.restore.number + 1) or not self._may_object:
            return
        if (height := self._collapses.sound_height()) is None:
            self._sought = 0
            return
        # A suspension removes the cause as well, so it comes first.
        if latest and latest.height > restored.height >= self._sought:
            self._sought = latest.height
            self._queue(LOSS, latest)
            self._searched = 0
        if self._sought <= max(self._searched, restored.height):
            self._vote(Change(ChangeKind.SUSPEND, NOBODY, term=record.term, height=height))

    def _expel(self) -> None:
        ledger = self._state.member.replica.ledger
        members = {n for n, it in self.strikes().items() if it >= EXPULSION_STRIKES}
        record = ledger.oversight
        # A suspended member stays until its updates are undone, which its expulsion would stop.
        members -= record.suspended.keys()
        members |= {
            member
            for member, each in record.suspended.items()
            if each.objections and each.restores < record.restore.number
        }
        changes = {objection(member, ledger.height) for member in members & ledger.members.keys()}
        for change in changes:
            if change not in self._expelling:
                log.warning("member.objected", member=short(change.member), term=change.term)
            self._vote(change)
        self._expelling = changes

    def _suspend(self) -> None:
        state = self._state
        record = state.member.replica.ledger.oversight
        # A member that the validators have admitted again starts without strikes.
        if admitted := {*self._suspended} - record.suspended.keys():
            self._largest = {n: it for n, it in self._largest.items() if n not in admitted}
            self._recent = {n: it for n, it in self._recent.items() if n not in admitted}
            self._mirrors -= admitted
            for test, found in self._findings.items():
                self._findings[test] = {n: it for n, it in found.items() if n not in admitted}
        self._suspended = {*record.suspended}
        for member, (strikes, clean, _) in self.findings.items() if self._suspends else ():
            if strikes >= STRIKES:
                # A run with an end can afford to repeat everything that the member took part in.
                height = record.clean.get(member, clean) if state.run_tokens() else clean
                self._vote(Change(ChangeKind.SUSPEND, member, term=record.term, height=height))
        # Everybody can compute these findings, so an objection discloses nothing, and needs no
        # screening. The fault has not reached the model, so nothing has to be repeated then.
        for member, each in self._findings[CHECK].items():
            if each.strikes >= STRIKES and member != state.node_id:
                self._vote(
                    Change(ChangeKind.SUSPEND, member, term=record.term, height=state.model.height)
                )
        for member, (height, cost) in self._reports.items() if self._suspends else ():
            self._vote(Change(ChangeKind.REPORT, member, height=height, cost=cost))
