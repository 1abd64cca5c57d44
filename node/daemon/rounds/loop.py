"""The data path: what a node does with its data in each round.

    train -> delta + residual -> compress -> sign -> announce
    pull -> verify -> decompress -> add                              (member/exchange.py)
    every E rounds: cut -> root -> attest -> PBFT -> certificate     (member/checkpointer.py)

recipe/next_round.py decides each round. Unless it names somebody to wait for, the training process
trains round r + 1 while the delta of round r is compressed. It switches to new starting weights
between two steps: after each of its rounds, and soon after deltas from peers arrive.

Each kind of round is a subclass of `RoundLoop`, which kinds.py chooses.
"""

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import psutil
import structlog

from shoal.aggregation.rules.rule import Change, Expired
from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.aggregation.sums.wide import OutOfRange
from shoal.compression.select import NonFiniteError
from shoal.gossip.delta import DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.rounds.lost_updates import LostUpdates
from shoal.node.daemon.rounds.orders import Orders
from shoal.node.daemon.rounds.privacy_spent import PrivacySpent
from shoal.node.daemon.rounds.starting_weights import StartingWeights
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.telemetry.harm_text import SUSPENDED
from shoal.node.telemetry.learning_state import AWAITING_MEMBERS
from shoal.node.telemetry.run_events import Row, Stages
from shoal.recipe.next_round import RoundPlan

log = structlog.get_logger()

# How long to wait for peers to confirm that this node may sign. They usually answer during the
# first round; without a network, training continues anyway.
CERTAIN_S = 10.0
# If this many local deltas are waiting for a cut because the mesh cannot commit, further rounds
# accumulate in the residual and are sent once it can.
OWN_PENDING_MAX = 256


class Hooks(NamedTuple):
    """What the loop calls in the rest of the node."""

    tell: Callable[[Row], None]
    # Writes a named value durably.
    remember: Callable[[str, bytes], Awaitable[None]]
    # Before the first round, once the training process has the mesh's weights.
    begun: Callable[[], Awaitable[None]]
    # After the run's last round, before a user program learns of the end.
    ending: Callable[[], Awaitable[None]]
    # Once training has finished: returns why the run has failed, or "".
    failure: Callable[[], Awaitable[str]]
    # A user program asks to end the run after this many rounds: returns once that is settled.
    stop: Callable[[int], Awaitable[None]]


class RoundLoop(ABC):
    """Turns finished training rounds into published deltas."""

    def __init__(
        self, state: NodeState, publisher: Publisher, trainer: TrainerProcess, hooks: Hooks
    ) -> None:
        self._state, self._publisher, self._trainer, self._hooks = state, publisher, trainer, hooks
        self._me, self._model, self.facts = state.node_id, state.model, state.facts
        self._sender, self._train = publisher.sender, state.settings.train
        self._is_program = bool(trainer.ready.get("is_program"))
        self._loop = asyncio.get_running_loop()
        self._orders = Orders(state, trainer)
        self._weights = StartingWeights(
            state, self._sender, self._orders, self._is_closed, self._restart_speed_measurement
        )
        self._lost = LostUpdates(trainer, self.facts)
        self._spent = PrivacySpent(publisher, hooks.remember)
        self._model.on_pending.append(self._on_added)
        self._model.on_anchor_change.append(self._on_change)

    # --- what each kind of round decides ----------------------------------------------------------

    @abstractmethod
    def _is_due(self, plan: RoundPlan) -> bool:
        """Whether this round may begin, unless the site policy or a restore prevents it."""

    @abstractmethod
    def _note_wait(self, plan: RoundPlan) -> float:
        """Show whom a round that is not due waits for. Returns the longest wait, or 0 for any."""

    @abstractmethod
    async def _continue_after(self, result: RoundResult, is_sent: bool, stages: Stages) -> None:
        """Prepare for the next round."""

    @abstractmethod
    def _is_closed(self) -> bool:
        """Whether the run has its result, which no further update can change."""

    @abstractmethod
    async def _refused(self, error: DeltaError) -> None:
        """Handle an update that this node could not publish."""

    # --- the loop ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Train and publish until `max_rounds` deltas exist, or until cancelled if that is 0.

        The loop idles while the run is at its end.
        """
        self.facts.state = "waiting for membership"
        if self._state.why_withheld() != SUSPENDED:
            await self._model.wait_until_member(self._me)
        await self._wait_for_min_members()
        await self._wait_for_policy()
        self.facts.state = "training"
        self.facts.began_at = self._loop.time()
        self._restart_speed_measurement()
        await self._weights.send()
        await self._hooks.begun()
        # The evaluation of the initial model says nothing about the speed of training.
        self._restart_speed_measurement()
        await self._begin()
        with suppress(TimeoutError):
            async with asyncio.timeout(CERTAIN_S):
                await self._publisher.certain.wait()
        while self._rounds_published < self._max_rounds:
            while not self._orders.in_flight:
                await self._wait_for_policy()
                await (self._idle() if self._run_is_complete else self._wait_for_turn())
            result = await self._next_result()
            if result is None and (rounds := self._trainer.take_stop()):
                self._orders.in_flight -= 1
                await self._hooks.stop(rounds)
                continue
            if result is None:
                # The remaining privacy budget does not cover a round.
                self.facts.steps_left = 0
                log.info("privacy.spent", epsilon=round(self.facts.epsilon, 3))
                break
            await self._complete(result)
        await self._end()

    async def _begin(self) -> None:
        self._order_rounds()

    async def _next_result(self) -> RoundResult | None:
        return await self._weights.update_until_result()

    async def _complete(self, result: RoundResult) -> None:
        self._orders.in_flight -= 1
        if result.spent is not None:
            await self._spent.record(result.spent)
        stages = Stages()
        stages.add("train", result.seconds)
        frame_bytes = await self._publish(result, stages)
        if frame_bytes:
            await self._weights.local.save(self.facts.sequence)
        self._weights.accounted = result.round
        await self._continue_after(result, bool(frame_bytes), stages)
        self._hooks.tell(self._orders.record(result, frame_bytes, stages))

    async def _end(self) -> None:
        """This node has no rounds or no privacy budget left."""
        await self._finish()

    async def _publish(self, result: RoundResult, stages: Stages) -> int:
        """Add a round to the residual and publish the compressed update; returns its size."""
        facts, size = self.facts, self._model.schema.trainable.layout.total
        if self._weights.is_outdated:
            return 0
        conditions = None if self._is_held_back() else self._model.conditions
        try:
            draft = await self._weights.residual.next_delta(result, conditions, stages)
            facts.residual_norm = self._weights.residual.norm
            if draft is None:
                return 0
            await self._publisher.publish(draft, stages)
        except NonFiniteError:
            log.error("round.skipped", round=result.round, why="its delta is not finite")
            self._lost.refused("its values are not finite")
        except OutOfRange as error:
            log.error("round.refused", round=facts.sequence, why=str(error))
            self._lost.warn(f"an update was refused: {error}", is_fatal=True)
        except DeltaError as error:
            # Peers would reject it too: a step is out of range, or the membership has ended.
            log.error("round.refused", round=facts.sequence, why=str(error))
            await self._refused(error)
            return 0
        else:
            self._lost.published(draft.kept)
            facts.frame_bytes += draft.size
            facts.values_kept += size if draft.sparse is None else len(draft.sparse.indices)
            facts.values_dense += size
            if self._rounds_published == 1:
                age_s = time.time() - psutil.Process().create_time()
                log.info("delta.first", seconds_after_start=round(age_s, 1))
            return draft.size
        await self._weights.residual.clear()
        return 0

    def _is_held_back(self, *, is_quiet: bool = False) -> bool:
        if not self._publisher.certain.is_set() or self._state.why_withheld():
            return True
        if self._is_closed():
            return True
        if self._model.index.pending_of(self._me) < OWN_PENDING_MAX:
            return False
        if not is_quiet:
            log.warning("round.held-back", why="too many deltas are waiting for a checkpoint")
        return True

    def may_send_unsent(self) -> bool:
        """Whether earlier training may be sent now, since no round in progress would add to it."""
        is_idle = (
            not self._orders.in_flight or self._trainer.awaits_program or self._trainer.has_failed
        )
        return is_idle and not self._is_held_back()

    def _on_added(self, header: DeltaHeader) -> None:
        if header.sender == self._me and self._state.genesis.budget is not None:
            self._spent.on_own_delta(header)

    def _on_change(self, change: Change) -> None:
        """Runs on the model's thread."""
        if isinstance(change, Expired):
            log.warning("round.expired", rounds=[change.header.sequence])
        self._weights.on_change(change)

    # --- when the next round begins ---------------------------------------------------------------

    def _order_rounds(self) -> None:
        """Keep the training process busy: one round runs while the next is queued."""
        while self._rounds_published + self._orders.in_flight < self._max_rounds:
            plan = self._orders.next()
            if plan.is_over or self._weights.is_outdated or not self._may_train(plan):
                return
            self._orders.send(plan)

    def _may_train(self, plan: RoundPlan) -> bool:
        if self._state.why_withheld() or self._state.awaits_restore():
            return False
        return not self._weights.lack_restore and self._is_due(plan)

    async def _wait_for_turn(self) -> None:
        """Wait for those whom the next plan names, then start from the new weights."""
        while not (self._run_is_complete or self._state.why_withheld()):
            if not (wait_s := await self._take_turn(self._orders.next())):
                return
            await self._wait_for_news(wait_s)
        # A user program ends with these weights.
        await self._weights.send()

    async def _wait_for_news(self, limit_s: float) -> None:
        await self._publisher.wait_for_change(limit_s)

    async def _take_turn(self, plan: RoundPlan) -> float:
        """Begin a round and return 0, or return the longest wait before the next attempt."""
        if not self._may_train(plan):
            return self._note_wait(plan) or math.inf
        await self._weights.send()
        self._order_after_wait()
        return 0.0

    def _order_after_wait(self) -> None:
        self._order_rounds()

    @property
    def _min_members(self) -> int:
        needs_sum = self._state.genesis.is_full_batch and self._state.genesis.is_secure
        return max(self._model.mesh_now.min_members, MEMBERS_MIN if needs_sum else 0)

    async def _wait_for_min_members(self) -> None:
        model = self._model
        while len(model.conditions.members) < self._min_members and not model.conditions.tokens:
            state = f"{AWAITING_MEMBERS} ({len(model.conditions.members)} of {self._min_members})"
            if state != self.facts.state:
                self.facts.state = state
                log.info("training.waiting", why=f"{state}; `shoal invite` prints an invitation")
            await self._publisher.wait_for_change()

    async def _wait_for_policy(self) -> None:
        facts, before = self.facts, self.facts.state
        while (why := self._state.why_withheld()) and not self._run_is_complete:
            if why != facts.state:
                facts.state, facts.is_withheld = why, True
                log.warning("training.waiting", why=why)
                if why == SUSPENDED and self._is_program:
                    advice = "`shoal status` says why, and what to do"
                    self._trainer.warn(f"this node is suspended; {advice}", is_fatal=True)
            await self._publisher.wait_for_change()
        facts.state, facts.is_withheld = before, False

    # --- the end of the run -----------------------------------------------------------------------

    @property
    def _max_rounds(self) -> float:
        """The limit of this node's own rounds."""
        return self._train.max_rounds or math.inf

    @property
    def _rounds_published(self) -> int:
        """The number of rounds that this node has published, over all its runs."""
        return self.facts.sequence - self._sender.keys_made

    def _is_over(self) -> bool:
        return self._orders.next().is_over

    @property
    def _run_is_complete(self) -> bool:
        """Whether the run has reached its end, counting the rounds that are in progress."""
        if self._state.awaits_restore():
            return False
        is_over, budget = self._is_over(), self._state.genesis.budget
        if is_over or budget is None:
            return is_over
        model, steps = self._model, self._model.mesh_now.local_steps
        # A member that has missed a secure sum has steps left when the others finish.
        is_left_over = model.conditions.tokens > 0 and model.tally.lacks_senders()
        if not budget.full_batch:
            return is_left_over and not self.facts.has_spent_budget(steps)
        share = self._train.reserved_share if len(model.conditions.members) == 1 else 0.0
        reserved = int(share * budget.steps / steps) * steps
        return is_left_over or self.facts.steps_left - reserved < steps

    async def _idle(self) -> None:
        """Idle until the run is extended, then resume from the mesh's current weights."""
        restored = self._model.conditions.restored
        await self._hooks.ending()
        if restored != self._model.conditions.restored or self._state.awaits_restore():
            # The tests of the last rounds have led to a restore.
            return
        await self._finish()
        while self._run_is_complete:
            await self._publisher.wait_for_change()
        self._trainer.resume()
        facts = self.facts
        facts.state = "training"
        facts.began_at += self._loop.time() - facts.ended_at
        facts.ended_at = 0.0
        self._restart_speed_measurement()
        log.info("training.resumed", tokens=self._model.tokens, of=self._state.run_span().end)
        await self._weights.send()
        self._order_rounds()

    async def _finish(self) -> None:
        await self._weights.local.flush()
        self.facts.state, self.facts.awaited = "finished", ()
        self.facts.ended_at = self._loop.time()
        if self._is_program and (why := await self._hooks.failure()):
            self._trainer.warn(why, is_fatal=True)
        self._trainer.rest()
        log.info("training.finished", rounds=self.facts.sequence)

    def _restart_speed_measurement(self) -> None:
        self.facts.resumed_at, self.facts.resumed_tokens = self._loop.time(), self._model.tokens
