"""The three vectors of a member's training, whoever makes its steps.

`x`, the model's parameters, changes with every step. `base` is this node's position as known to the
others. A round ends with the delta `base - x` (positive = downhill), which the node sends, so
`base` becomes `x`. A new starting point `w` moves both by the same amount, even during a round,
which keeps the progress `x - base`.
"""

import math
from collections.abc import Sequence

import torch


class Progress:
    """x and base, each float32 [P]."""

    def __init__(self, x: torch.Tensor) -> None:
        self.x = x
        # Between two rounds it is x.
        self._base: torch.Tensor | None = None

    def rebase(self, weights: torch.Tensor, newer: Sequence[torch.Tensor] = ()) -> None:
        """Move to a new starting point: x becomes base' + (x - base), and base becomes base'.

        weights: float32 [P]. newer: deltas of finished rounds that `weights` does not include yet;
        base' is weights minus these.
        """
        x, base = self.x, self._base
        # In this order x is exactly `weights` if nothing has been learned since.
        if base is not None:
            x.sub_(base)
        start = x if base is None else base
        start.copy_(weights)
        for delta in newer:
            start.sub_(delta.to(start.device))
        if base is not None:
            x.add_(base)

    def begin(self, delta: torch.Tensor) -> None:
        """Begin a round. delta: of the round, on any device; on that of x it holds base until the
        end, which saves a vector."""
        self._base = delta if delta.device == self.x.device else torch.empty_like(self.x)
        self._base.copy_(self.x)

    def end(self, delta: torch.Tensor) -> bool:
        """End the round and write base - x to `delta`; returns whether all of it is finite."""
        base, self._base = self._base, None
        assert base is not None, "a round has begun"
        # base is no longer needed, so compute the difference in place.
        base.sub_(self.x)
        if base is not delta:
            delta.copy_(base)
        return _is_finite(base)

    def take(self, trained: torch.Tensor, delta: torch.Tensor) -> bool:
        """Take a round that was made elsewhere, on a copy of x, unless it is not finite; returns
        whether it is.

        delta: holds the weights that the round began with, and then its delta. x may have moved
        meanwhile."""
        if not _is_finite(delta.sub_(trained)):
            return False
        self.x.sub_(delta)
        return True


def _is_finite(values: torch.Tensor) -> bool:
    # NaN is both the smallest and the largest value of whatever contains it.
    return all(map(math.isfinite, map(float, torch.aminmax(values))))
