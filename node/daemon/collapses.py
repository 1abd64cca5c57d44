"""Watches a mesh for a model that has become worse than before training.

collapse.py and decline.py in aggregation/weighting judge. screening.py looks for a culprit. With
secure aggregation, it then objects to the checkpoints themselves, which leads to a restore like a
suspension does.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.weighting.collapse import is_leap, last_sound
from shoal.aggregation.weighting.decline import is_clearly_worse, is_running_away
from shoal.node.daemon.measurements import COORDINATES
from shoal.node.daemon.node_state import NodeState


class Collapses:
    """One node's view. It uses the losses that the node measures anyway (evaluation.py)."""

    def __init__(self, state: NodeState) -> None:
        self._state, self._largest = state, 0.0
        self._before: tuple[int, NDArray[Any]] | None = None
        # The checkpoint before the first leap since the newest restore.
        self._leapt: int | None = None

    @property
    def _applies(self) -> bool:
        return self._state.model.rule.is_masked and self._state.mesh.now().screening

    @property
    def is_repeated(self) -> bool:
        """Whether the mesh has undone a collapse before."""
        return self._state.member.replica.ledger.oversight.collapse is not None

    def on_checkpoint(self) -> None:
        """Measure the step to the newest checkpoint."""
        model, known = self._state.model, self._before
        # The levels of `delta-log` leave no room for a leap.
        if not (self._applies and model.rule.is_exact):
            return
        words = model.live.array[: model.schema.trainable.layout.total].view(np.float32)
        weights = words[:: len(words) // COORDINATES | 1].astype(np.float64)
        self._before = model.height, weights
        if known is None or known[0] < model.conditions.restored.height:
            self._leapt = None
        elif self._leapt is None:
            step = float(np.linalg.norm(weights - known[1]))
            if is_leap(known[1], step, self._largest):
                self._leapt = known[0]
            else:
                self._largest = max(self._largest, step)

    def _losses(self) -> tuple[float, dict[int, float]]:
        """Return the first loss, and those of the checkpoints that led to the present model."""
        state, restored = self._state, self._state.model.conditions.restored
        # Differential privacy does not cover an objection that follows from validation data.
        every = {} if state.genesis.budget else state.best.own | state.facts.evaluations
        # Other data, or weights that have shrunk, give other losses.
        stage = state.model.conditions.stage
        since = max(restored.height, stage.changed_after + 1 if stage else 0)
        losses = {height: each for height, each in every.items() if height >= since}
        if since == restored.height and restored.source in every:
            losses.setdefault(since, every[restored.source])
        return every[min(every)] if every else 0.0, losses

    def heights(self) -> list[int]:
        """Return the checkpoints that a collapse would make this node ask for."""
        if not self._applies:
            return []
        first, losses = self._losses()
        worst = losses | {self._state.model.height + 1: np.inf}
        sound = last_sound(first, worst, is_repeated=False)
        before = self._before[0] if self._before else None
        return [each for each in (sound, self._leapt, before) if each is not None]

    def has_risen(self) -> bool:
        """Whether this node's own loss is clearly worse than before training."""
        first, losses = self._losses()
        return bool(losses) and is_clearly_worse(losses[max(losses)], first)

    def shared_rise(self, *, is_at_end: bool) -> str:
        """Return evidence that the loss on all members' data together is running away, or ""."""
        state, ledger = self._state, self._state.member.replica.ledger
        # A secure run has that loss only once it is over.
        pooled = {} if state.genesis.privacy else state.best.pooled(ledger.contributors)
        since = max(1, state.model.conditions.restored.height)
        losses = [each for height, each in sorted(pooled.items()) if height >= since]
        is_at_end = is_at_end and state.model.height in pooled
        if not is_running_away(first := pooled.get(0, 0.0), losses, is_at_end=is_at_end):
            return ""
        return f"the validation loss of all members has risen from {first:.3g} to {losses[-1]:.3g}"

    def sound_height(self) -> int | None:
        """Return the checkpoint to restore if the model has collapsed, or else None."""
        if not self._applies:
            return None
        (first, losses), state = self._losses(), self._state
        if not first:
            is_current = (
                self._leapt is not None and self._leapt >= state.model.conditions.restored.height
            )
            return self._leapt if is_current else None
        return last_sound(first, losses, is_repeated=self.is_repeated)
