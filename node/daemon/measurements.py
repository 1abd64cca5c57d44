"""What screening measures of the members' updates: lengths, directions and losses.

This is the only part of screening that reads an update. It draws no conclusions.
"""

import asyncio
import time

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.rules.exact import ExactTally
from shoal.aggregation.weighting.screening import Lengths, Round
from shoal.compression.vectors import Array, norm
from shoal.gossip.delta import DeltaReference
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.terms import FULL_PERMILLE
from shoal.node.daemon.node_state import NodeState
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.node.storage.checkpoints import model_file
from shoal.training.scores import ScreeningLoss

# Updates are compared on this many random coordinates.
COORDINATES = 1 << 14


class Contributions:
    """The members' contributions to the checkpoint that was committed last."""

    def __init__(self, state: NodeState, found: CertifiedCheckpoint) -> None:
        self.height, self._model = found.height, state.model
        self._base: DeltaIndex = state.model.base
        self.is_first = not self._base.terms(self._base.height).tokens
        self.deltas: dict[bytes, list[DeltaReference]] = {}
        for each in found.cut:
            self.deltas.setdefault(each.member, []).append(each)
        self.members = self.deltas.keys()
        trusted = self._base.terms(self._base.height).trusted
        self.trust = {n: trusted.get(n, FULL_PERMILLE) / FULL_PERMILLE for n in self.members}
        tally = state.model.tally
        self.shares = tally.shares if isinstance(tally, ExactTally) else {}

    async def step(self, member: bytes) -> Array | None:
        """Return a member's change to the weights; None if its deltas are no longer stored."""
        deltas = [*filter(None, await self._model.deltas.load(self.deltas[member]))]
        if len(deltas) < len(self.deltas[member]):
            return None
        return await asyncio.to_thread(self._model.rule.step_of, self._base, deltas)


class Measurements:
    """One node's measurements. `spent_s` is the time that losses have taken from training."""

    def __init__(self, state: NodeState) -> None:
        self._state, self.spent_s = state, 0.0
        self._coordinates: NDArray[np.int64] | None = None

    def lengths(self) -> Lengths | None:
        """Return the lengths of the updates in the newest exact round; None under other rules."""
        tally = self._state.model.tally
        if not isinstance(tally, ExactTally):
            return None
        return Lengths(tally.terms.height, tally.norms, tally.shares)

    async def directions(self, cut: Contributions) -> Round | None:
        """Return the same few coordinates of each round; None if it is no longer stored."""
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

    async def loss(self, cut: Contributions, step: Array | None = None) -> ScreeningLoss | None:
        """Return this node's loss of the checkpoint plus a step; raises TrainingFailed."""
        trainer = self._state.trainer
        assert trainer is not None, "only a node that trains queues a test"
        place = self._state.settings.node.directory / "checkpoints" / str(cut.height)
        loss, seconds = await trainer.screening_loss(model_file(place), step, seed=cut.height)
        self.spent_s += seconds
        return loss

    async def loss_without(
        self, cut: Contributions, member: bytes, removed: float
    ) -> tuple[ScreeningLoss, float] | None:
        """Return the loss without this multiple of a member's contribution, and its norm."""
        began = time.perf_counter()
        if (step := await cut.step(member)) is None:
            return None
        step *= -removed * cut.shares.get(member, 1.0)
        self.spent_s += time.perf_counter() - began
        loss = await self.loss(cut, step)
        return None if loss is None else (loss, norm(step))
