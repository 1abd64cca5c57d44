"""Where the error-feedback residual is kept: in the node's memory or on the trainer's GPU."""

from shoal.aggregation.rules.rule import Change, Draft, Expired, Sender
from shoal.aggregation.rules.senders import sparse_draft
from shoal.compression.vectors import Array, norm
from shoal.gossip.conditions import Conditions
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.telemetry.run_events import Stages


class InNode:
    """Runs the sender on the model's thread."""

    def __init__(self, sender: Sender, model: SharedModel, trainer: TrainerProcess) -> None:
        self._sender, self._model, self._trainer = sender, model, trainer
        self.on_change = sender.on_change
        self.norm = 0.0

    async def next_delta(
        self, result: RoundResult, conditions: Conditions | None, stages: Stages
    ) -> Draft | None:
        """Absorb a round and return the update to send, or None if `conditions` is None.

        Raises NonFiniteError.
        """
        sender = self._sender
        sender.residual.beta = self._model.mesh_now.beta
        delta = self._trainer.delta_slot(result.round)[: len(sender.residual.error)]

        def work() -> Draft | None:
            with stages("residual"):
                sender.absorb(delta, result.steps, result.tokens)
            with stages("compress"):
                draft = None if conditions is None else sender.next_delta(conditions)
            self.norm = norm(sender.residual.error)
            return draft

        return await self._model.compute_briefly(work)

    def write_start(self, slot: Array) -> None:
        """Write the next starting weights to `slot`. Runs on the model's thread."""
        self._sender.start(self._model.mesh_now.start_share, slot)

    async def clear(self) -> None:
        """Discard everything that has not been sent."""
        await self._model.compute(self._sender.residual.clear)


class InTrainer:
    """Like InNode, but run by training/worker/residual_loop.py, so no dense delta leaves the
    GPU."""

    def __init__(self, sender: Sender, model: SharedModel, trainer: TrainerProcess) -> None:
        self._sender, self._model, self._trainer = sender, model, trainer
        # Returned to the residual before the next delta is made, when the weights slot is free.
        self._expired: list[Expired] = []
        self.norm = 0.0

    def on_change(self, change: Change) -> bool:
        if isinstance(change, Expired):
            self._expired.append(change)
            return False
        return self._sender.on_change(change)

    async def next_delta(
        self, result: RoundResult, conditions: Conditions | None, stages: Stages
    ) -> Draft | None:
        if self._expired:
            slot = await self._trainer.weights_slot()
            await self._model.compute(lambda: self._write_expired(slot))
            self._trainer.put_back()
        with stages("residual"):
            self.norm = await self._trainer.sparsify(result, self._model.mesh_now, conditions)
        if conditions is None:
            return None

        def work() -> Draft:
            with stages("compress"):
                layout = self._model.schema.trainable.layout
                kept = self._trainer.sparse_delta(layout, conditions.kept_per_chunk)
                return sparse_draft(kept, conditions, result.steps, result.tokens)

        return await self._model.compute(work)

    def _write_expired(self, slot: Array) -> None:
        slot.fill(0)
        for _, sparse, scales in self._expired:
            sparse.add_to(slot, sparse.scaled(scales))
        self._expired.clear()

    def write_start(self, slot: Array) -> None:
        """Write only the live anchor. The trainer subtracts its share of the residual itself."""
        self._model.live.trainable.write_weights(slot)

    async def clear(self) -> None:
        self._trainer.clear_residual()
