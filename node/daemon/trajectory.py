"""The rounds that a node keeps for the test of responses (aggregation/weighting/response.py)."""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.sliced.sketches import Sketches
from shoal.aggregation.weighting.response import Floats, Path, Round, levels
from shoal.compression.vectors import Array, norm
from shoal.node.daemon.measurements import Contributions, Measurements


@dataclass(slots=True)
class _Kept:
    """start: the height before the round. weights, updates: a levelled sample of their values."""

    start: int
    weights: NDArray[Any]
    updates: Mapping[bytes, NDArray[Any]]
    sketches: Sketches | None
    # The sketched updates' pulls and echoes, by the heights at both ends of a step.
    pulls: dict[tuple[int, int], tuple[Floats, Floats]] = field(default_factory=dict)


class Trajectory:
    """Rounds of one kind: either all are readable, or all are sketched."""

    def __init__(self, measure: Measurements) -> None:
        self._measure, self._kept = measure, list[_Kept]()
        self.rounds: list[Round] = []
        # The factor of each tensor, from the first round, and that of each sampled coordinate.
        self._levels = self._sampled_levels = np.empty(0, np.float32)

    def heights(self) -> list[int]:
        """Return the checkpoints that `path` reads again."""
        return [each.start for each in self._kept if each.sketches]

    async def add(self, cut: Contributions) -> bool:
        """Keep a round; returns False if it cannot be measured."""
        if not (self._kept or await self._find_levels(cut.height)):
            return False
        if (weights := await self._measure.sampled_weights(cut.height - 1)) is None:
            return False
        if (updates := {} if cut.sketches else await self._measure.sampled_updates(cut)) is None:
            return False
        weights *= self._sampled_levels
        updates = {member: each * self._sampled_levels for member, each in updates.items()}
        sketches = cut.sketches.levelled(self._levels) if cut.sketches else None
        self.rounds.append(sketches.compared() if sketches else Round.of(updates))
        self._kept.append(_Kept(cut.height - 1, weights, updates, sketches))
        return True

    async def _step(self, start: int, end: int) -> Array | None:
        before, after = await self._measure.weights(start), await self._measure.weights(end)
        return None if before is None or after is None else np.subtract(after, before, out=after)

    async def _find_levels(self, height: int) -> bool:
        if (step := await self._step(height - 1, height)) is None:
            return False
        self._levels = levels(step, self._measure.layout).astype(np.float32)
        self._sampled_levels = self._measure.sampled(self._each_level())
        return True

    def _each_level(self) -> Array:
        return np.repeat(self._levels, self._measure.layout.sizes)

    async def path(self) -> Path | None:
        """Return the model's path through the rounds; None if a checkpoint is no longer stored."""
        kept, end = self._kept, self._kept[-1].start + 1
        if (last := await self._measure.sampled_weights(end)) is None:
            return None
        weights = [*(each.weights for each in kept), last * self._sampled_levels]
        if not kept[0].sketches:
            return Path.of(weights, [each.updates for each in kept])
        steps, began = [*pairwise([*self.heights(), end])], time.perf_counter()
        is_complete = all([await self._add_pulls(*each) for each in steps])
        self._measure.spent_s += time.perf_counter() - began
        if not is_complete:
            return None
        columns = (np.stack([each.pulls[step] for step in steps], axis=-1) for each in kept)
        pulls, echoes = zip(*columns, strict=True)
        return Path(np.diff(np.array(weights, np.float64), axis=0), pulls, echoes)

    async def _add_pulls(self, start: int, end: int) -> bool:
        """Measure the pulls along a step. Each round has its own sketch, which takes one pass."""
        if all((start, end) in each.pulls for each in self._kept):
            return True
        if (way := await self._step(start, end)) is None:
            return False
        way *= self._each_level()
        way /= norm(way) or 1.0
        for each in self._kept:
            if each.sketches and (start, end) not in each.pulls:
                each.pulls[start, end] = await asyncio.to_thread(each.sketches.pulls, way)
        return True
