"""A simulated member of a mesh with exact rounds, which may be a Byzantine proposer.

It trains in the order of daemon/rounds/loop.py, with the real `ExactRounds`. Each training adds 1
to a coordinate of its own in the tensor "marks", so an update shows which trainings it includes.
"""

import asyncio
from contextlib import suppress

import numpy as np

from shoal.compression.dense import is_dense
from shoal.consensus.pbft.effects import CutDue, TimerFired
from shoal.gossip.errors import DeltaError
from shoal.gossip.liveness.messages import State
from shoal.gossip.schema import FLOAT32, ModelSchema, TensorSchema
from shoal.node.daemon.rounds.exact_rounds import ExactRounds
from shoal.node.daemon.rounds.slow_members import Presence
from shoal.node.member import calls
from shoal.node.telemetry.run_events import Stages
from tests.aggregation.sliced.liars import LIES, make_liar
from tests.simulation.members.plan import PROPOSERS
from tests.simulation.members.process import Process

MARKS = 512
SHAPES = {"marks": (MARKS,), "a": (12,), "b": (2, 2)}
SCHEMA = ModelSchema(tuple(TensorSchema(*each, dtype=FLOAT32) for each in SHAPES.items()))
# In the chaos, this share of the rounds takes SLOW times as long.
SLOW_SHARE, SLOW = 0.1, 4


class ExactProcess(Process):
    """It is also the trainer of `ExactRounds`."""

    last_round_s, stopped_members, is_guarded = 0.0, frozenset(), False
    _is_training, _proposed_at = False, -1

    @property
    def closing(self):
        return self.member._checkpointer._closing

    def _step(self, now, event):
        if self.machine.odd in PROPOSERS and self.is_up:
            self._propose_out_of_turn(now)
        if event == TimerFired("attestor/attempt"):
            self.mesh.counts["attempt timeouts"] += 1
        return super()._step(now, event)

    async def perform(self, call, feed):
        if isinstance(call, calls.Adopt):
            self.mesh.counts["downloads"] += 1
            self.mesh.auditor.interrupted(self.me)
        return await super().perform(call, feed)

    # --- training ---------------------------------------------------------------------------------

    async def _train(self):
        sender, auditor = self.publisher.sender, self.mesh.auditor
        next_delta = sender.next_delta

        def audited(conditions):
            if draft := next_delta(conditions):
                auditor.said(self.me, draft.height, sender._sent.values)
                auditor.is_readable[self.me] = is_dense(draft.frame)
            return draft

        sender.next_delta = audited
        if self.machine.odd == "lies":
            make_liar(sender, self._lie, self.mesh.chance)
        auditor.interrupted(self.me)
        await asyncio.gather(self._rounds(), self.publisher.send_unsent(self._may_send_unsent))

    def _lie(self):
        if lie := self.mesh.plan.lie:
            return "" if self.mesh.is_calm else lie
        return self.mesh.chance.choice([*LIES]) if self.mesh.happens(0.7) else ""

    def _may_send_unsent(self):
        return self.publisher.certain.is_set() and not self._is_training

    async def _rounds(self):
        mesh, machine = self.mesh, self.machine
        exact = ExactRounds(self.publisher, self, self.disk, self._presence)
        # The training process takes some time to start.
        await asyncio.sleep(mesh.takes(self.round_s))
        await exact.resume()
        await self.model.wait_until_member(self.me)
        while True:
            while not (self._wants_to_train() and exact.may_train()):
                await self.publisher.wait_for_change()
            seconds = self.round_s * mesh.chance.uniform(0.7, 1.3)
            seconds *= SLOW if mesh.happens(SLOW_SHARE) else 1
            self._is_training, start = True, self._restored
            await asyncio.sleep(seconds)
            self._is_training, self.last_round_s = False, seconds
            mark, machine.trainings = machine.trainings, machine.trainings + 1
            mesh.auditor.began_under[self.me, mark] = start.number
            if not await self._publish(mark, start) and start == self._restored:
                mesh.counts["stored residuals"] += 1
                await exact.store_unsent()
            mesh.auditor.trained(self.me, mark)

    def _wants_to_train(self):
        has_rounds = self.machine.trainings < min(self.machine.rounds, MARKS)
        return self.mesh.trains and has_rounds and self.me in self.model.conditions.members

    async def _publish(self, mark, start):
        sender, conditions = self.publisher.sender, self.model.conditions
        may_sign = self.publisher.certain.is_set()
        trained = np.zeros(SCHEMA.layout.total, np.float32)
        trained[mark] = 1
        trained[MARKS:] = [self.mesh.chance.gauss(0, 1e-3) for _ in trained[MARKS:]]

        def work():
            # As in daemon/rounds/loop.py, a round that began before a restore is dropped.
            if start != self._restored:
                return None
            sender.absorb(trained, 1, 10)
            return sender.next_delta(conditions) if may_sign else None

        if draft := await self.model.compute(work):
            with suppress(DeltaError):
                await self.publisher.publish(draft, Stages())
                if self.machine.odd == "equivocates" and self.mesh.happens(0.5):
                    await self._equivocate(draft)
                return True
        return False

    def _presence(self):
        liveness, validators = self.member.liveness, self.replica.validators
        doubted = {each for each, state in liveness.states().items() if state != State.ALIVE}
        away = liveness.dead | (doubted - self.member.voting.linked - {self.me})
        return Presence(away, len(set(validators.keys) - away) >= validators.quorum)

    def warn(self, what):
        self.mesh.auditor.require("damaged" not in what, what)

    # --- Byzantine proposers ----------------------------------------------------------------------

    def _propose_out_of_turn(self, now):
        """Skip to its own attempt at each height, even after the chaos, and attest anything."""
        height, closing = self.model.height + 1, self.closing
        if height == self._proposed_at or not self.publisher.certain.is_set():
            return
        self._proposed_at = height
        closing.cut, closing.accepts = self._unfair_cut, self._accepts
        self.member._run.now = now
        self.member._vote(CutDue(height, frozenset(self.replica.validators.keys)))

    def _unfair_cut(self, height):
        model, odd = self.model, self.machine.odd

        def is_time():
            roll = model.tally.roll_call(model.mesh())
            is_ready = roll.sent >= roll.expected if odd == "omits" else roll.is_enough
            return odd == "empties" or model.height >= height or (is_ready and roll.sent)

        yield from self.member._run.until(is_time)
        self.mesh.counts[f"proposer {odd}"] += 1
        cut = [] if odd == "empties" else [*model.tally.cut(0)]
        if odd == "omits" and cut:
            cut.remove(self.mesh.chance.choice(cut))
        return tuple(cut)

    def _accepts(self, *candidate):
        return self.member._run.until(lambda: True)
