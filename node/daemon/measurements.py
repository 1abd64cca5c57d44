"""What screening measures of the members' updates: lengths, directions and losses.

This is the only part of screening that reads an update. It draws no conclusions.
With secure aggregation, it has only the checked sketches of a sliced round, or nothing.
"""

import asyncio
import time
from collections.abc import Collection
from math import hypot, sqrt

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.weighting.screening import REMOVED_SHARE, Lengths
from shoal.compression.layout import Layout
from shoal.compression.vectors import Array, norm
from shoal.gossip.conditions import FULL_PERMILLE
from shoal.gossip.delta import DeltaReference
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.node.daemon.node_state import NodeState
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.node.storage.checkpoints import model_file
from shoal.recipe.recipe import FEDAVG
from shoal.training.scores import ScreeningLoss

# Updates are compared on this many random coordinates.
COORDINATES = 1 << 14
# A slope is measured this far to both sides, in lengths of the contribution. Nearly all of that
# step is noise, which the model hardly notices.
PROBE = 2.0
# The directions of pure noise from which the error of a slope is estimated.
DECOYS = 4


class Contributions:
    """The members' contributions to the checkpoint that was committed last."""

    def __init__(self, state: NodeState, found: CertifiedCheckpoint) -> None:
        self.height, self._model = found.height, state.model
        self._base: DeltaIndex = state.model.base
        self.is_first = not self._base.conditions(self._base.height).tokens
        self.deltas: dict[bytes, list[DeltaReference]] = {}
        for each in found.cut:
            self.deltas.setdefault(each.member, []).append(each)
        tally = state.model.tally
        self.shares, self.sketches = tally.shares, tally.sketches
        self.unstated = self.sketches.unstated if self.sketches else frozenset[bytes]()
        self.members = {*self.deltas} if tally.has_readable_updates else set()
        if self.sketches and any(self.shares.values()):
            self.members, self.is_first = {*self.sketches.cells}, found.conditions.rounds == 1
        # The checkpoint at which the slopes of sketches are measured.
        self.probed = self.height
        trusted = self._base.conditions(self._base.height).trusted
        self.trust = {n: trusted.get(n, FULL_PERMILLE) / FULL_PERMILLE for n in self.members}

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

    def lengths(self) -> tuple[int, Lengths] | None:
        """Return the newest exact round's height and update lengths; None under other rules."""
        model = self._state.model
        if not model.rule.is_exact:
            return None
        tally = model.tally
        height = tally.closed_height
        if tally.sketches and tally.sketches.cells:
            return height, tally.sketches.lengths()
        return height, Lengths(tally.norms, tally.shares)

    async def weights(self, height: int) -> Array | None:
        """Return the trained weights of a checkpoint; None if it is no longer stored."""
        if (anchor := await self._state.model.stored(height)) is None:
            return None
        weights = np.empty((anchor := anchor.trainable).schema.layout.total, np.float32)
        await asyncio.to_thread(anchor.write_weights, weights)
        return weights

    @property
    def layout(self) -> Layout:
        """The tensors of `weights`."""
        return self._state.model.schema.trainable.layout

    def sampled(self, values: Array) -> Array:
        """Return a few coordinates, which are always the same."""
        if self._coordinates is None:
            count = min(len(values), COORDINATES)
            self._coordinates = np.random.default_rng().choice(len(values), count, replace=False)
        return values[self._coordinates]

    async def sampled_weights(self, height: int) -> Array | None:
        """Return those coordinates of `weights`."""
        return None if (weights := await self.weights(height)) is None else self.sampled(weights)

    async def sampled_updates(self, cut: Contributions) -> dict[bytes, Array] | None:
        """Return those coordinates of readable updates; None if they are no longer stored."""
        updates = {}
        for member, deltas in cut.deltas.items():
            if (step := await cut.step(member)) is None:
                return None
            updates[member] = self.sampled(step) / len(deltas)
        return updates

    async def loss(self, cut: Contributions, step: Array | None = None) -> ScreeningLoss | None:
        """Return this node's loss of the checkpoint plus a step; raises TrainingFailed."""
        trainer = self._state.trainer
        assert trainer is not None, "only a node that trains queues a test"
        height = cut.height if step is None else cut.probed
        place = self._state.settings.node.directory / "checkpoints" / str(height)
        loss, seconds = await trainer.screening_loss(model_file(place), step, seed=cut.height)
        self.spent_s += seconds
        return loss

    async def _slope(self, cut: Contributions, member: bytes, decoy: int = 0) -> Array | None:
        """Return how much both losses rise with a contribution that is known from its sketch."""
        assert cut.sketches, "the round was sliced"
        began = time.perf_counter()
        step = await asyncio.to_thread(cut.sketches.step, member, decoy)
        share = min(REMOVED_SHARE, PROBE * cut.sketches.norm(member) / (norm(step) or 1.0))
        step *= share
        self.spent_s += time.perf_counter() - began
        ahead = await self.loss(cut, step)
        if ahead is None or (behind := await self.loss(cut, np.negative(step, out=step))) is None:
            return None
        rises = [(one or 0.0) - (other or 0.0) for one, other in zip(ahead, behind, strict=True)]
        # The sketch is that of a part of the mean, which FedAvg multiplies by its outer rate.
        recipe = self._state.genesis.recipe
        eta = recipe.strategy_options.get("eta", 1.0) if recipe.strategy == FEDAVG else 1.0
        return np.array([each * eta / (2 * share or 1.0) for each in rises], np.float32)

    async def slope_errors(
        self, cut: Contributions, members: Collection[bytes]
    ) -> dict[bytes, tuple[float, float]] | None:
        """Return the standard errors of both slopes of each sketched contribution."""
        assert cut.sketches, "the round was sliced"
        lengths = {member: cut.sketches.blurred_norm(member) for member in members}
        longest = max(lengths, key=lengths.__getitem__)
        slopes = [await self._slope(cut, longest, 1 + each) for each in range(DECOYS)]
        if len(known := [each for each in slopes if each is not None]) < DECOYS:
            return None
        scale = sqrt(DECOYS) * lengths[longest] or 1.0
        plain, own = (hypot(*each) / scale for each in zip(*known, strict=True))
        return {member: (plain * each, own * each) for member, each in lengths.items()}

    async def loss_without(
        self, cut: Contributions, member: bytes, removed: float, loss: ScreeningLoss
    ) -> tuple[ScreeningLoss, float] | None:
        """Return the loss without this multiple of a member's contribution, and its norm.

        `loss` is that of the checkpoint. With a sketch, the result follows from it and the slope.
        """
        if cut.sketches:
            if (slope := await self._slope(cut, member)) is None:
                return None
            plain, own = (removed * slope).tolist()
            own = None if loss.with_own_rates is None else loss.with_own_rates - own
            return ScreeningLoss(loss.ordinary - plain, own), removed * cut.sketches.norm(member)
        began = time.perf_counter()
        if (step := await cut.step(member)) is None:
            return None
        step *= -removed * cut.shares.get(member, 1.0)
        self.spent_s += time.perf_counter() - began
        without = await self.loss(cut, step)
        return None if without is None else (without, norm(step))
