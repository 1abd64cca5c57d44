"""The round loops of the strategy delta-log, whose deltas are applied as they arrive."""

import math
from collections.abc import Mapping
from fractions import Fraction

from shoal.aggregation.rules.rule import KEYS_TOKENS, Change, Summed
from shoal.aggregation.weighting.barrier import Barrier
from shoal.aggregation.weighting.basis import Basis
from shoal.aggregation.weighting.batch_sizes import applied_factors, batch_factors
from shoal.gossip.delta import DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.rounds.loop import Hooks, RoundLoop
from shoal.node.daemon.rounds.slow_members import SlowMembers
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.telemetry.run_events import Stages
from shoal.recipe.next_round import RoundPlan, Wait

ROUNDS_IN_FLIGHT = 2
UNWEIGHTED = (
    "the strategy delta-log does not weight programs by `dataset_size`; fedavg and the other "
    "strategies with exact rounds do"
)


class OpenLoop(RoundLoop):
    """Trains on while deltas travel. It waits only for slower members, or in synchronous rounds."""

    def __init__(
        self, state: NodeState, publisher: Publisher, trainer: TrainerProcess, hooks: Hooks
    ) -> None:
        super().__init__(state, publisher, trainer, hooks)
        # The batch size in each member's latest delta.
        self._batches: dict[bytes, float] = {}
        self._barrier = Barrier(self._me)
        self._slow = SlowMembers(self._me, self._train, self.facts, state.presence)

    def _is_due(self, plan: RoundPlan) -> bool:
        limit = 1 if Wait.DELTAS in plan.waits else ROUNDS_IN_FLIGHT
        return self._orders.in_flight < limit and not self._note_wait(plan)

    def _note_wait(self, plan: RoundPlan) -> float:
        if Wait.SLOWER not in plan.waits or plan.is_over:
            return 0.0
        factors = applied_factors(self._factors, self._batches)
        shards, now_s = self._state.shards(), self._loop.time()
        return self._slow.wait_s(shards, now_s, is_idle=not self._orders.in_flight, factors=factors)

    async def _complete(self, result: RoundResult) -> None:
        self._slow.lead.finished(result.seconds, self._loop.time())
        weight = self._trainer.program_weight
        if weight and weight.basis == Basis.DATASET and not self.facts.steps:
            self._lost.warn(UNWEIGHTED)
        await super()._complete(result)

    async def _continue_after(self, result: RoundResult, is_sent: bool, stages: Stages) -> None:
        await self._wait_for_deltas()
        if self._sender.starts_each_round or self._weights.peer_updates.is_set():
            with stages("rebase"):
                await self._weights.send(result.round)
        self._order_rounds()

    async def _wait_for_deltas(self) -> None:
        """After a synchronous round, wait until the live anchor has the other members' deltas."""
        began_s = self._loop.time()
        while not self._orders.in_flight and Wait.DELTAS in (plan := self._orders.next()).waits:
            if plan.is_over or self._weights.is_outdated:
                return
            shards, limit_s = self._state.shards(), self._model.mesh_now.round_wait_s
            pending = await self._model.pending_counts(filter(shards.get, shards))
            now_s = self._loop.time()
            wait_s = self._barrier.wait_s(pending, limit_s=limit_s, began_s=began_s, now_s=now_s)
            if not wait_s:
                return
            await self._publisher.wait_for_change(wait_s)

    def _is_closed(self) -> bool:
        return False

    async def _refused(self, error: DeltaError) -> None:
        if not self._weights.is_outdated:
            self._lost.refused(str(error))
            await self._weights.residual.clear()

    @property
    def _max_rounds(self) -> float:
        return min(super()._max_rounds, self._model.mesh().rounds or math.inf)

    def _restart_speed_measurement(self) -> None:
        super()._restart_speed_measurement()
        self._slow.lead.restart(self._loop.time())

    def _on_added(self, header: DeltaHeader) -> None:
        if header.tokens > KEYS_TOKENS:
            self._batches[header.sender] = header.tokens / header.steps
            factor = applied_factors(self._factors, self._batches).get(header.sender, 1.0)
            tokens = math.ceil(header.tokens / factor)
            self._orders.pace.record(header.sender, tokens, self._loop.time())
            # In synchronous rounds, a member cannot make up for small deltas by sending more.
            mesh = self._model.mesh_now
            size = mesh.local_steps * self.facts.step_tokens if mesh.round_wait_s else tokens
            self._slow.lead.heard(header.sender, size, self._loop.time())
            self._barrier.heard(header.sender, self._loop.time())
        super()._on_added(header)

    @property
    def _factors(self) -> Mapping[bytes, Fraction]:
        """The factor for each member's batch size, if the mesh has proportional batches."""
        return (
            batch_factors(self._state.shards()) if self._model.mesh_now.proportional_batches else {}
        )


class SummedLoop(OpenLoop):
    """Secure rounds. If the run has an end or a privacy budget, each awaits the previous sum."""

    def _is_due(self, plan: RoundPlan) -> bool:
        if Wait.SUM not in plan.waits:
            return super()._is_due(plan)
        # The trainer reports the end of the budget in place of a round, which needs no mask.
        is_spent = self.facts.has_spent_budget(self._model.mesh_now.local_steps)
        return not self._orders.in_flight and (
            is_spent or self._sender.can_send(self._model.conditions)
        )

    def _on_change(self, change: Change) -> None:
        if isinstance(change, Summed) and change.sign > 0:
            missing = self._model.conditions.members - change.step.members
            self._loop.call_soon_threadsafe(self._on_sum, missing)
        super()._on_change(change)

    def _on_sum(self, missing: frozenset[bytes]) -> None:
        if Wait.SUM in self._orders.next().waits:
            self._slow.summed(missing)


class LockstepLoop(SummedLoop):
    """With `privacy.full_batch`, each step waits for the members that have taken fewer."""

    def _is_due(self, plan: RoundPlan) -> bool:
        # A full-batch step is taken only if its delta can be sent at once.
        is_held = self._is_held_back(is_quiet=True)
        return not (self._orders.in_flight or is_held) and self._sender.can_send(
            self._model.conditions
        )

    def _order_rounds(self) -> None:
        """Queue nothing, since only `_take_turn` can tell whether a member is behind."""

    def _order_after_wait(self) -> None:
        self._orders.send(self._orders.next())

    async def _take_turn(self, plan: RoundPlan) -> float:
        return await self._wait_for_behind_s(plan) or await super()._take_turn(plan)

    async def _wait_for_behind_s(self, plan: RoundPlan) -> float:
        others = self._state.shards().keys() - {self._me}
        if Wait.SUM in plan.waits:
            # A secure sum waits for the members that are online.
            return self._slow.lockstep_s(others, self._loop.time(), only_offline=True)
        newest = await self._model.newest_sequences()
        # Not `facts.sequence`, which also counts refused deltas that no other member has seen.
        behind = {each for each in others if newest.get(each, 0) < newest.get(self._me, 0)}
        return self._slow.lockstep_s(behind, self._loop.time())
