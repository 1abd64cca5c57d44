"""The round loop of the strategies with exact rounds, with or without secure aggregation."""

from shoal.aggregation.rules.exact import trainers
from shoal.aggregation.rules.exact_senders import ExactSender
from shoal.aggregation.rules.rule import Change, Closed
from shoal.gossip.errors import DeltaError
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.rounds.exact_rounds import ExactRounds
from shoal.node.daemon.rounds.loop import Hooks, RoundLoop
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.member.closing import roll_call
from shoal.node.telemetry.run_events import Stages
from shoal.recipe.next_round import RoundPlan

# Only their replies to requests for their status show that other members have finished.
OTHERS_CHECK_S = 1.0


class ExactLoop(RoundLoop):
    """Trains one round at a time, from the result of the previous one (exact_rounds.py)."""

    def __init__(
        self, state: NodeState, publisher: Publisher, trainer: TrainerProcess, hooks: Hooks
    ) -> None:
        super().__init__(state, publisher, trainer, hooks)
        self._has_program_budget = self._is_program and state.genesis.budget is not None
        self._own = ExactRounds(publisher, trainer, state.settings.node.directory, state.presence)
        self._choose_variation()

    def _choose_variation(self) -> None:
        """Decide whether a secure update that repeats a round gets a secret factor."""
        sender, genesis = self._publisher.sender, self._state.genesis
        assert isinstance(sender, ExactSender), "the mesh has exact rounds"
        if self._model.rule.is_masked:
            # The result of a single round must be the mean itself.
            is_single = self._model.mesh().rounds == 1
            # Sums that all have the same members cannot differ by one of them.
            initial = {each.node_id for each in genesis.initial_members}
            is_complete = genesis.recipe.every_site and initial == self._model.conditions.members
            sender.varies_repeats = not (is_single or is_complete)

    async def run(self) -> None:
        self.facts.state = "waiting for membership"
        await self._own.resume()
        await super().run()

    async def _begin(self) -> None:
        if self._is_program:
            # A round may have closed meanwhile, and a program must be told the right one.
            await self._take_turn(self._orders.next())
        else:
            await super()._begin()

    def _is_due(self, plan: RoundPlan) -> bool:
        if self._orders.in_flight or plan.is_over:
            return False
        self._choose_variation()
        return self._own.may_train(is_last=plan.is_last)

    def _note_wait(self, plan: RoundPlan) -> float:
        self._own.note_awaited()
        return 0.0

    async def _wait_for_news(self, limit_s: float) -> None:
        if self._has_program_budget:
            await self._publisher.wait_for_change(OTHERS_CHECK_S)
        else:
            await self._publisher.wait_for_commit()

    async def _next_result(self) -> RoundResult | None:
        self.facts.awaited = ()
        # An exact round keeps its starting weights. A program may not have begun yet.
        return await (super()._next_result() if self._is_program else self._trainer.next_result())

    async def _continue_after(self, result: RoundResult, is_sent: bool, stages: Stages) -> None:
        if not (is_sent or self._weights.is_outdated):
            await self._own.store_unsent()

    async def _refused(self, error: DeltaError) -> None:
        """The sender keeps the update, and sends it again."""

    def _on_change(self, change: Change) -> None:
        if isinstance(change, Closed) and change.members is not None:
            problems, basis = self._model.problems, self._own.basis
            self._loop.call_soon_threadsafe(self._lost.closed, problems, basis)
        super()._on_change(change)

    def _is_closed(self) -> bool:
        return self._orders.next().is_over or self._lacks_budgets()

    def _lacks_budgets(self) -> bool:
        """Whether so many programs have spent their privacy budgets that no round can close."""
        if not (self._has_program_budget and self._model.tally.is_applied()):
            return False
        left = trainers(self._model.conditions) - self._state.presence().done
        return len(left) < roll_call(self._model).minimum

    def _is_over(self) -> bool:
        return (super()._is_over() and self._model.tally.is_applied()) or self._lacks_budgets()

    async def _idle(self) -> None:
        await self._weights.send()
        await super()._idle()

    async def _end(self) -> None:
        if self._has_program_budget and not self.facts.steps_left:
            await self._wait_for_others()
        elif self._is_program:
            # The program ends with the result of its last round.
            await self._wait_for_turn()
        await super()._end()

    async def _wait_for_others(self) -> None:
        """Get the final model for a program whose privacy budget is spent before the others'."""
        self.facts.state = "finished"
        while not (self._is_over() or self._state.budgets_are_spent):
            await self._publisher.wait_for_change(OTHERS_CHECK_S)
        await self._weights.send()
