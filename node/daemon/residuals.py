"""Where a node's residual lies: in its own memory, or on the GPU of its training process."""

import torch

from shoal.compression.codec import encode
from shoal.gossip.rule.rule import Change, Expired
from shoal.gossip.rule.senders import Draft, Sender
from shoal.gossip.weighting.delta_terms import DeltaTerms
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
        self, result: RoundResult, terms: DeltaTerms | None, stages: Stages
    ) -> Draft | None:
        """Take a round in; returns what to send, nothing without terms. Raises NonFiniteError."""
        sender = self._sender
        sender.residual.beta = self._model.mesh_now.beta

        def work() -> Draft | None:
            with stages("residual"):
                sender.absorb(self._trainer.delta_slot(result.round), result.steps, result.tokens)
            with stages("compress"):
                draft = None if terms is None else sender.next_delta(terms)
            self.norm = float(sender.residual.error.norm())
            return draft

        return await self._model.compute(work)

    def write_start(self, slot: torch.Tensor) -> None:
        """On the model's thread."""
        self._sender.start(self._model.mesh_now.start_share, slot)

    async def clear(self) -> None:
        """Forget all that was not sent."""
        await self._model.compute(self._sender.residual.clear)


class InTrainer:
    """The same by commands to training/residual_loop.py, so that no whole delta leaves the GPU."""

    def __init__(self, sender: Sender, model: SharedModel, trainer: TrainerProcess) -> None:
        self._sender, self._model, self._trainer = sender, model, trainer
        # Put back before the next delta is made, when nobody else needs the slot for weights.
        self._expired: list[Expired] = []
        self.norm = 0.0

    def on_change(self, change: Change) -> bool:
        if isinstance(change, Expired):
            self._expired.append(change)
            return False
        return self._sender.on_change(change)

    async def next_delta(
        self, result: RoundResult, terms: DeltaTerms | None, stages: Stages
    ) -> Draft | None:
        if self._expired:
            slot = await self._trainer.weights_slot()
            await self._model.compute(lambda: self._write_expired(slot))
            self._trainer.put_back()
        with stages("residual"):
            self.norm = await self._trainer.sparsify(result, self._model.mesh_now, terms)
        if terms is None:
            return None

        def work() -> Draft:
            with stages("compress"):
                kept = self._trainer.sparse_delta(self._model.schema.layout, terms.kept_per_chunk)
                return Draft(encode(kept), terms.height, result.steps, result.tokens, kept)

        return await self._model.compute(work)

    def _write_expired(self, slot: torch.Tensor) -> None:
        slot.zero_()
        for _, sparse, scales in self._expired:
            sparse.add_to(slot, sparse.scaled(scales))
        self._expired.clear()

    def write_start(self, slot: torch.Tensor) -> None:
        """The live anchor alone. The training process takes its share of the residual off."""
        self._model.live.to_weights(out=slot)

    async def clear(self) -> None:
        self._trainer.clear_residual()
