"""Gives the training process the weights to train from, between rounds and during them."""

import asyncio
import time
from collections.abc import Callable

from shoal.aggregation.rules.rule import Change, Sender
from shoal.gossip.conditions import Restored
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.residuals import InNode, InTrainer
from shoal.node.daemon.rounds.local_weights import LocalWeights
from shoal.node.daemon.rounds.orders import Orders
from shoal.node.daemon.rounds.positions import Positions
from shoal.node.daemon.trainer import RoundResult
from shoal.training.rounds import RunPosition

# After computing new starting weights for peers' deltas, pause for FOLD_REST times as long as that
# took. This limits it to 5% of the time for a large model.
FOLD_REST = 20
# A user program takes new weights only between rounds, so they are prepared at most once per this
# part of a round, however many deltas arrive. The length of the first round is assumed.
PROGRAM_FOLDS, FIRST_ROUND_S = 10, 5.0
# Nor are they prepared during this share of the shortest of the last few rounds.
PROGRAM_QUIET = 0.85


class StartingWeights:
    """They are the live anchor and part of the residual."""

    def __init__(
        self,
        state: NodeState,
        sender: Sender,
        orders: Orders,
        is_closed: Callable[[], bool],
        on_restore: Callable[[], None],
    ) -> None:
        """`is_closed` returns whether the run has its result. `on_restore` follows a restore."""
        model, trainer, settings = state.model, orders.trainer, state.settings
        self._model, self._trainer, self._facts, self._orders = model, trainer, state.facts, orders
        self._is_closed, self._on_restore = is_closed, on_restore
        self._is_program = bool(trainer.ready.get("is_program"))
        self._positions = Positions(state, sender) if self._is_program else None
        place = InTrainer if trainer.ready.get("has_residual") else InNode
        self.residual = place(sender, model, trainer)
        self.local = LocalWeights(sender, model, trainer, settings.train, settings.node.directory)
        # The newest round whose delta is included in the anchor and the residual.
        self.accounted = 0
        # Set when the live anchor has updates from peers that the training process lacks.
        self.peer_updates = asyncio.Event()
        # The newest restore that the live anchor includes, and that the trainer's weights do.
        self._restored = self._trains_from = model.conditions.restored
        self._is_first_start = True
        self._loop = asyncio.get_running_loop()

    @property
    def is_outdated(self) -> bool:
        """Whether a restore has dropped the weights from which the rounds in progress started."""
        return self._trains_from != self._model.conditions.restored

    @property
    def lack_restore(self) -> bool:
        """Whether a restore cannot reach the training process yet."""
        is_applied = self._restored == self._model.conditions.restored
        return self.is_outdated and bool(self._orders.in_flight or not is_applied)

    def on_change(self, change: Change) -> None:
        """Follow the live anchor. Runs on the model's thread."""
        if isinstance(change, Restored):
            self._restored = change
        if self.residual.on_change(change):
            self._loop.call_soon_threadsafe(self.peer_updates.set)

    async def send(self, used: int | None = None) -> float:
        """Send new starting weights to the trainer.

        `used` is the last round, if its delta is no longer needed. Returns the seconds spent
        computing the weights.
        """
        slot = await self._trainer.weights_slot(None if self.local.needs_starts else used)
        self.peer_updates.clear()
        # The training process takes the frozen weights from its first starting point and keeps
        # them. A user program may have overwritten them.
        with_frozen = self._is_first_start or self.local.needs_starts or self._is_program
        self._is_first_start = False
        if self._trains_from != self._restored and not self._orders.in_flight:
            self._trains_from = self._restored
            await self.residual.clear()
            self._trainer.forget_training()
            self._on_restore()
        # The run's result, without any training that came too late for it.
        is_final = self._is_closed()

        def fill() -> tuple[float, RunPosition | None]:
            began = time.perf_counter()
            if is_final or (with_frozen and self._model.schema.frozen):
                self._model.live.write_weights(slot)
            if not is_final:
                self.residual.write_start(slot)
            position = self._positions.now(self.accounted) if self._positions else None
            return time.perf_counter() - began, position

        took_s, position = await self._model.compute_briefly(fill)
        self._trainer.rebase(self.accounted, keep=self.local.needs_starts, position=position)
        return took_s

    async def update_until_result(self) -> RoundResult | None:
        """Wait for the next finished round, passing peers' deltas to the trainer meanwhile."""
        result = asyncio.ensure_future(self._trainer.next_result())
        updates = asyncio.ensure_future(self.peer_updates.wait())
        try:
            if self._is_program and self._orders.round_seconds:
                await asyncio.wait(
                    (result,), timeout=PROGRAM_QUIET * min(self._orders.round_seconds)
                )
            while not result.done():
                await asyncio.wait((result, updates), return_when=asyncio.FIRST_COMPLETED)
                if self._trainer.in_last_step:
                    # New starting weights would arrive too late for this round and would delay the
                    # next ones, which are more recent.
                    await asyncio.wait((result,))
                elif updates.done() and not result.done():
                    took_s = await self.send()
                    updates = asyncio.ensure_future(self.peer_updates.wait())
                    await asyncio.wait((result,), timeout=self._rest_after(took_s))
            return result.result()
        finally:
            result.cancel()
            updates.cancel()

    def _rest_after(self, fold_s: float) -> float:
        """Return the pause in seconds after new starting weights that took `fold_s` to compute."""
        if not self._is_program:
            return FOLD_REST * fold_s
        return max(FOLD_REST * fold_s, (self._facts.round_seconds or FIRST_ROUND_S) / PROGRAM_FOLDS)
