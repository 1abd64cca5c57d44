"""Tests the other members' updates after a checkpoint: objects to harm, and reports differences.

aggregation/weighting/screening.py judges the measurements, and consensus/ledger/oversight.py
records the verdicts. Nothing here affects attestation. Losses are measured in the training process,
and checkpoints other than ALWAYS_TESTED are skipped as long as that would take more than a small
share of the training time.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

import numpy as np
import structlog
from numpy.typing import NDArray

from shoal.aggregation.rules.exact import ExactTally
from shoal.aggregation.weighting import screening as tests
from shoal.aggregation.weighting.screening import HARMFUL, STRIKES, Effect, Finding, Results, Round
from shoal.compression.vectors import Array, norm
from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.oversight import COST_UNKNOWN, JUDGES_MIN, WHOLE_LOSS, Report
from shoal.gossip.delta import DeltaReference
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.node.common.signals import Watch
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.trainer import TrainingFailed
from shoal.node.identity.identity import short
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.node.storage.checkpoints import model_file
from shoal.training.scores import ScreeningLoss

log = structlog.get_logger()

# The share of the training time that tests may take while no member is suspected.
TIME_SHARE, PROGRAM_ALLOWANCE_S = 0.1, 2.0
# A built-in task is tested at these checkpoints, whatever that costs.
ALWAYS_TESTED = (4, 16, 64)
# One test covers this many members, besides any suspects.
MEMBERS_MAX = 6
# After an update of absurd size, training waits this long for the other members' objections.
HOLD_S = 10.0
# The most checkpoints that are skipped after a loss could not be measured.
PAUSE_MAX = 64
# Updates are compared on this many random coordinates.
COORDINATES = 1 << 14
# A cost is reported again once it has changed by this share.
COST_CHANGE = 0.2
# The tests that can suspend a member, and those that only show that it differs.
HARM, SIZE, RESPONSE = CONCLUSIVE = "harm", "size", "response"
LOSS, DIRECTION = DIFFERING = "loss", "direction"


class _Cut:
    """The contributions to one checkpoint."""

    def __init__(self, state: NodeState, found: CertifiedCheckpoint) -> None:
        self.height, self._model = found.height, state.model
        self._base: DeltaIndex = state.model.base
        self.is_first = not self._base.terms(self._base.height).tokens
        self.deltas: dict[bytes, list[DeltaReference]] = {}
        for each in found.cut:
            self.deltas.setdefault(each.member, []).append(each)
        tally = state.model.tally
        self.shares = tally.shares if isinstance(tally, ExactTally) else {}

    async def step(self, member: bytes) -> Array | None:
        """Return a member's change to the weights; None if its deltas are no longer stored."""
        deltas = [*filter(None, await self._model.deltas.load(self.deltas[member]))]
        if len(deltas) < len(self.deltas[member]):
            return None
        return await asyncio.to_thread(self._model.rule.step_of, self._base, deltas)


class Screening:
    """One member's tests of the others."""

    def __init__(self, state: NodeState, vote: Callable[[Change], None]) -> None:
        """`vote` signs and submits a change, unless the ledger would refuse it."""
        self._state, self._vote = state, vote
        self._findings: dict[str, Mapping[bytes, Finding]] = {n: {} for n in CONCLUSIVE + DIFFERING}
        self._due: dict[str, asyncio.Queue[_Cut]] = {
            LOSS: asyncio.Queue(1),
            RESPONSE: asyncio.Queue(tests.RESPONSE_ROUNDS),
        }
        # The rounds since the start, a restore or the first update of a new member.
        self._rounds: list[Round] = []
        self._rounds_left, self._restores = tests.RESPONSE_ROUNDS, 0
        self._senders: set[bytes] = set()
        self._coordinates: NDArray[np.int64] | None = None
        # What this node has last measured of the members that differ.
        self._reports: dict[bytes, Report] = {}
        self._largest: dict[bytes, float] = {}
        self._sized = self._testing = self._pause = self._resumes_at = 0
        self._spent_s = self._held_until = 0.0
        self._suspended: Collection[bytes] = ()

    @property
    def findings(self) -> dict[bytes, Finding]:
        """The members against which this node has evidence that no population would produce."""
        every = (pair for test in CONCLUSIVE for pair in self._findings[test].items())
        return dict(sorted(every, key=lambda pair: pair[1].strikes))

    def heights(self) -> list[int]:
        """Return the checkpoints that a test or a later restore may need."""
        testing = [self._testing - 1, self._testing] if self._testing else []
        return [*(each.clean for each in self.findings.values()), *testing]

    @property
    def _is_on(self) -> bool:
        state = self._state
        judges = state.member.replica.ledger.judges(state.node_id)
        is_allowed = state.mesh.now().screening and "ledger.objections" in state.disclosed
        return is_allowed and len(judges) >= JUDGES_MIN and not state.is_suspended

    def holds_training(self) -> bool:
        """Whether the newest round had an update of absurd size, which is about to be undone."""
        tally = self._state.model.tally
        if not (isinstance(tally, ExactTally) and self._is_on):
            return False
        if (height := tally.terms.height) != self._sized:
            self._sized, self._held_until = height, 0.0
            for member, length in tally.norms.items():
                self._largest[member] = max(length, self._largest.get(member, 0.0))
            self._largest = {n: it for n, it in self._largest.items() if n in tally.terms.members}
            if len(self._largest) > JUDGES_MIN and (
                results := tests.by_size(tally.norms, self._largest, tally.shares, height)
            ):
                self._held_until = time.monotonic() + HOLD_S
                results.pop(self._state.node_id, None)
                self._record(SIZE, (), results, height)
        return time.monotonic() < self._held_until

    def on_checkpoint(self, found: CertifiedCheckpoint) -> None:
        """Begin the tests of the newest checkpoint."""
        state = self._state
        if state.trainer is None or not self._is_on or state.model.base.height != found.height - 1:
            return
        self.holds_training()
        if found.terms.restored.number != self._restores:
            self._findings |= {test: {} for test in DIFFERING}
            self._restores, self._senders, self._reports = found.terms.restored.number, set(), {}
        cut = _Cut(state, found)
        if len(cut.deltas.keys() - {state.node_id}) < JUDGES_MIN:
            return
        is_due = self._is_affordable or bool(self._suspects())
        if state.settings.train.program or state.genesis.workload.runs_user_code:
            self._follow(cut)
        else:
            # At first a model learns only rates, in which wrong labels look like other people.
            is_due |= found.height in ALWAYS_TESTED
        if found.height >= self._resumes_at and is_due:
            self._queue(LOSS, cut)

    def _follow(self, cut: _Cut) -> None:
        """Queue the first rounds after the start, a restore or the arrival of a member."""
        if cut.deltas.keys() - self._senders:
            self._senders |= cut.deltas.keys()
            self._rounds, self._rounds_left = [], tests.RESPONSE_ROUNDS
        if self._rounds_left:
            self._rounds_left -= 1
            self._queue(RESPONSE, cut)

    @property
    def _is_affordable(self) -> bool:
        facts = self._state.facts
        if not self._state.settings.train.program:
            return self._spent_s <= TIME_SHARE * facts.computing_seconds
        # A small program spends most of its time waiting, and its whole run may take seconds.
        elapsed_s = asyncio.get_running_loop().time() - facts.began_at
        return self._spent_s <= PROGRAM_ALLOWANCE_S + TIME_SHARE * elapsed_s

    def _queue(self, test: str, cut: _Cut) -> None:
        if self._due[test].full():
            self._due[test].get_nowait()
        self._due[test].put_nowait(cut)

    def _suspects(self) -> set[bytes]:
        """The members with a harmful result that awaits a verdict, or with another's objection."""
        ledger = self._state.member.replica.ledger
        accused = {each for each, _ in ledger.oversight.objections} if ledger.oversight else set()
        harmful, costly = (
            {member for member, each in self._findings[test].items() if each.strikes >= HARMFUL}
            for test in (HARM, LOSS)
        )
        return (accused | harmful | (costly - self._reports.keys())) & ledger.contributors.keys()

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
            watch = Watch(self._state.ledger_changed, self._state.checkpoint_written)
            while True:
                await watch.wait()
                self._object()

    async def _keep_testing(
        self, test: str, judge: Callable[[_Cut, Sequence[bytes]], Awaitable[None]]
    ) -> None:
        while True:
            cut = await self._due[test].get()
            others = [each for each in cut.deltas if each != self._state.node_id]
            drawn = random.sample(others, min(len(others), MEMBERS_MAX))
            members = sorted({*drawn, *(self._suspects() | self._differing()).intersection(others)})
            if cut.height < self._state.model.terms.restored.height:
                continue
            with suppress(TrainingFailed):
                await judge(cut, members)

    async def _by_loss(self, cut: _Cut, members: Sequence[bytes]) -> None:
        self._testing = cut.height
        try:
            if (loss := await self._loss(cut, None)) is None:
                # Most programs cannot evaluate, so they are asked ever more rarely.
                self._pause = min(2 * self._pause or 1, PAUSE_MAX)
                self._resumes_at = cut.height + self._pause
                return
            self._pause, effects, own = 0, {}, {}
            for member in members:
                if (without := await self._without(cut, member, tests.REMOVED_SHARE)) is None:
                    return
                effects[member] = Effect(without[0].ordinary, without[1])
                own[member] = Effect(without[0].with_own_rates or 0.0, without[1])
            results = self._judged(cut, LOSS, loss.ordinary, effects)
            self._record(LOSS, members, results, cut.height)
            if loss.with_own_rates is not None:
                harms = self._judged(cut, HARM, loss.with_own_rates, own)
                self._record(HARM, members, tests.confirmed(harms, results), cut.height)
            for member in self._differing().intersection(members):
                lowest = await self._lowest(cut, member, effects[member].loss)
                cost = round(WHOLE_LOSS * tests.cost(loss.ordinary, lowest))
                self._report(member, Report(cut.height, cost))
        finally:
            self._testing = 0

    @staticmethod
    def _judged(cut: _Cut, test: str, loss: float, effects: Mapping[bytes, Effect]) -> Results:
        shown = {
            short(n): [round(loss - it.loss, 4), round(it.norm, 3)] for n, it in effects.items()
        }
        log.info(
            "members.screened", test=test, height=cut.height, loss=round(loss, 4), effects=shown
        )
        return tests.by_loss(loss, effects, len(cut.deltas), cut.height, is_first=cut.is_first)

    async def _without(
        self, cut: _Cut, member: bytes, removed: float
    ) -> tuple[ScreeningLoss, float] | None:
        """Return the loss without this multiple of a member's contribution, and its norm."""
        began = time.perf_counter()
        if (step := await cut.step(member)) is None:
            return None
        step *= -removed * cut.shares.get(member, 1.0)
        self._spent_s += time.perf_counter() - began
        loss = await self._loss(cut, step)
        return None if loss is None else (loss, norm(step))

    async def _lowest(self, cut: _Cut, member: bytes, lowest: float) -> float:
        """Return the lowest loss on the way against a member's pull."""
        for multiple in tests.REMOVED_MULTIPLES:
            without = await self._without(cut, member, multiple)
            if without is None or without[0].ordinary >= lowest:
                break
            lowest = without[0].ordinary
        return lowest

    async def _loss(self, cut: _Cut, step: Array | None) -> ScreeningLoss | None:
        trainer = self._state.trainer
        assert trainer is not None, "only a node that trains queues a test"
        place = self._state.settings.node.directory / "checkpoints" / str(cut.height)
        loss, seconds = await trainer.screening_loss(model_file(place), step, seed=cut.height)
        self._spent_s += seconds
        return loss

    async def _by_response(self, cut: _Cut, members: Sequence[bytes]) -> None:
        del members  # A trend needs every round of a member.
        rounds, me = self._rounds, self._state.node_id
        if (latest := await self._sampled(cut)) is None or len(latest.updates) <= JUDGES_MIN:
            return
        rounds.append(latest)
        others = [*latest.updates.keys() - {me}]
        results = await asyncio.to_thread(tests.by_response, rounds, cut.height)
        results.pop(me, None)
        # An objection that has been made is renewed until enough members agree.
        settled = tests.found(self._findings[RESPONSE])
        self._record(RESPONSE, [*{*others} - settled], results, cut.height)
        if len(rounds) <= tests.DIRECTION_ROUNDS and me in latest.updates:
            results = tests.by_direction(latest.updates, me, cut.height)
            self._record(DIRECTION, others, results, cut.height)
        if self._pause and len(rounds) >= tests.DIRECTION_ROUNDS:
            for member in self._differing() - self._reports.keys():
                self._report(member, Report(cut.height, COST_UNKNOWN))

    async def _sampled(self, cut: _Cut) -> Round | None:
        """Return some coordinates of a round; None if it is no longer stored."""
        if (anchor := await self._state.model.stored(cut.height - 1)) is None:
            return None
        weights = np.empty((anchor := anchor.trainable).schema.layout.total, np.float32)
        await asyncio.to_thread(anchor.write_weights, weights)
        if self._coordinates is None:
            count = min(len(weights), COORDINATES)
            self._coordinates = np.random.default_rng().choice(len(weights), count, replace=False)
        weights, updates = weights[self._coordinates], {}
        del anchor
        for member, deltas in cut.deltas.items():
            if (step := await cut.step(member)) is None:
                return None
            updates[member] = step[self._coordinates] / len(deltas)
        return Round(weights, updates)

    def _report(self, member: bytes, report: Report) -> None:
        record = self._state.member.replica.ledger.oversight
        known = record.reports.get((member, self._state.node_id)) if record else None
        before = self._reports.setdefault(member, known or Report())
        if abs(report.cost - before.cost) > COST_CHANGE * before.cost:
            self._reports[member] = report
            log.info("member.differs", member=short(member), cost_permille=report.cost)
            self._object()

    def _record(self, test: str, tested: Sequence[bytes], results: Results, height: int) -> None:
        self._findings[test] = tests.with_results(self._findings[test], tested, results, height)
        for member, (strikes, evidence) in results.items() if test in CONCLUSIVE else ():
            if strikes and self._findings[test][member].strikes >= HARMFUL:
                log.warning("member.harmful", member=short(member), evidence=evidence)
        self._object()

    def _object(self) -> None:
        """Submit the objections and reports that the ledger lacks, for example in a new term."""
        state = self._state
        if (record := state.member.replica.ledger.oversight) is None:
            return
        # A member that the validators have admitted again starts without strikes.
        if admitted := {*self._suspended} - record.suspended.keys():
            self._largest = {n: it for n, it in self._largest.items() if n not in admitted}
            for test, found in self._findings.items():
                self._findings[test] = {n: it for n, it in found.items() if n not in admitted}
        self._suspended = {*record.suspended}
        for member, (strikes, clean, _) in self.findings.items() if self._is_on else ():
            if strikes >= STRIKES:
                # A run with an end can afford to repeat everything that the member took part in.
                height = record.clean.get(member, clean) if state.run_tokens() else clean
                self._vote(Change(ChangeKind.SUSPEND, member, term=record.term, height=height))
        for member, (height, cost) in self._reports.items() if self._is_on else ():
            self._vote(Change(ChangeKind.REPORT, member, height=height, cost=cost))
