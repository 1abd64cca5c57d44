"""Tests the other members' updates after a checkpoint, and objects to a member that does harm.

gossip/weighting/screening.py judges the measurements, and consensus/ledger/oversight.py counts the
objections. Nothing here affects attestation. Losses are measured in the training process, and
checkpoints are skipped as long as that would take more than a small share of the training time.
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

import numpy as np
import structlog

from shoal.compression.vectors import Array, norm
from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.oversight import JUDGES_MIN
from shoal.gossip.delta import DeltaReference
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.rule.exact import ExactTally
from shoal.gossip.weighting import screening as tests
from shoal.gossip.weighting.screening import HARMFUL, STRIKES, Effect, Finding, Results
from shoal.node.common.signals import Watch
from shoal.node.daemon.status import NodeState
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.identity.identity import short
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.node.storage.checkpoints import model_file

log = structlog.get_logger()

# The share of the training time that tests may take while no member is suspected.
TIME_SHARE, PROGRAM_ALLOWANCE_S = 0.1, 2.0
# One test covers this many members, besides any suspects.
MEMBERS_MAX = 6
# After an update of absurd size, training waits this long for the other members' objections.
HOLD_S = 10.0
# The most checkpoints that are skipped after a loss could not be measured.
PAUSE_MAX = 64
LOSS, SIZE, DIRECTION = "loss", "size", "direction"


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
        self._findings: dict[str, Mapping[bytes, Finding]] = {LOSS: {}, SIZE: {}, DIRECTION: {}}
        self._due: dict[str, asyncio.Queue[_Cut]] = {
            LOSS: asyncio.Queue(1),
            DIRECTION: asyncio.Queue(tests.DIRECTION_ROUNDS),
        }
        self._largest: dict[bytes, float] = {}
        self._sized = self._testing = self._pause = self._resumes_at = 0
        self._spent_s = self._held_until = 0.0
        self._suspended: Collection[bytes] = ()

    @property
    def findings(self) -> dict[bytes, Finding]:
        """The members whose updates this node has found harmful, by any test."""
        every = (pair for each in self._findings.values() for pair in each.items())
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
            is_comparable = len(self._largest) > JUDGES_MIN
            if is_comparable and (results := tests.by_size(tally.norms, self._largest, height)):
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
        cut = _Cut(state, found)
        if len(cut.deltas.keys() - {state.node_id}) < JUDGES_MIN:
            return
        is_early = 0 < (found.terms.rounds or 0) <= tests.DIRECTION_ROUNDS
        if is_early and state.trainer.ready.get("is_program") and state.node_id in cut.deltas:
            self._queue(DIRECTION, cut)
        if found.height >= self._resumes_at and (self._is_affordable or self._suspects()):
            self._queue(LOSS, cut)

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
        """The members with a harmful result, or with an objection of another member."""
        ledger = self._state.member.replica.ledger
        accused = {each for each, _ in ledger.oversight.objections} if ledger.oversight else set()
        struck = {member for member, each in self.findings.items() if each.strikes >= HARMFUL}
        return (accused | struck) & ledger.contributors.keys()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_testing(LOSS, self._by_loss))
            group.create_task(self._keep_testing(DIRECTION, self._by_direction))
            watch = Watch(self._state.ledger_changed, self._state.checkpoint_written)
            while True:
                await watch.wait()
                self._object()

    async def _keep_testing(
        self, test: str, judge: Callable[[_Cut, Sequence[bytes]], Awaitable[Results | None]]
    ) -> None:
        while True:
            cut = await self._due[test].get()
            others = [each for each in cut.deltas if each != self._state.node_id]
            drawn = random.sample(others, min(len(others), MEMBERS_MAX))
            members = sorted({*drawn, *self._suspects().intersection(others)})
            if cut.height < self._state.model.terms.restored.height:
                continue
            with suppress(TrainingFailed):
                if (results := await judge(cut, members)) is not None:
                    self._record(test, members, results, cut.height)

    async def _by_loss(self, cut: _Cut, members: Sequence[bytes]) -> Results | None:
        trainer = self._state.trainer
        assert trainer is not None, "only a node that trains queues a test"
        self._testing = cut.height
        try:
            if (loss := await self._loss(trainer, cut, None)) is None:
                # Most programs cannot evaluate, so they are asked ever more rarely.
                self._pause = min(2 * self._pause or 1, PAUSE_MAX)
                self._resumes_at = cut.height + self._pause
                return None
            self._pause = 0
            effects = {}
            for member in members:
                began = time.perf_counter()
                if (step := await cut.step(member)) is None:
                    return None
                step *= -tests.REMOVED_SHARE * cut.shares.get(member, 1.0)
                self._spent_s += time.perf_counter() - began
                if (without := await self._loss(trainer, cut, step)) is None:
                    return None
                effects[member] = Effect(without, norm(step))
        finally:
            self._testing = 0
        shown = {
            short(n): [round(loss - it.loss, 4), round(it.norm, 3)] for n, it in effects.items()
        }
        log.info("members.screened", height=cut.height, loss=round(loss, 4), effects=shown)
        return tests.by_loss(loss, effects, len(cut.deltas), cut.height, is_first=cut.is_first)

    async def _loss(self, trainer: TrainerProcess, cut: _Cut, step: Array | None) -> float | None:
        place = self._state.settings.node.directory / "checkpoints" / str(cut.height)
        loss, seconds = await trainer.screening_loss(model_file(place), step, seed=cut.height)
        self._spent_s += seconds
        return loss

    async def _by_direction(self, cut: _Cut, members: Sequence[bytes]) -> Results | None:
        if (own := await cut.step(self._state.node_id)) is None:
            return None
        cosines = {}
        for member in members:
            if (step := await cut.step(member)) is None:
                return None
            cosines[member] = await asyncio.to_thread(partial(_cosine, own, step))
        return tests.by_direction(cosines, len(cut.deltas), cut.height)

    def _record(self, test: str, tested: Sequence[bytes], results: Results, height: int) -> None:
        self._findings[test] = tests.with_results(self._findings[test], tested, results, height)
        for member, (strikes, evidence) in results.items():
            if strikes and self._findings[test][member].strikes >= HARMFUL:
                log.warning("member.harmful", member=short(member), evidence=evidence)
        self._object()

    def _object(self) -> None:
        """Submit the objections that the ledger lacks, for example in a new term."""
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


def _cosine(one: Array, other: Array) -> float:
    lengths = norm(one) * norm(other)
    return float(np.einsum("i,i", one, other)) / lengths if 0 < lengths < math.inf else 0.0
