"""Error feedback: the part of a node's updates that it has not sent yet.

Compression drops most of every delta. The residual keeps the dropped part and adds it to the next
delta, so that nothing is lost, only delayed. This holds only if the sender subtracts exactly what
receivers add, after the clip they apply, and puts back any delta that never entered a checkpoint.

Source: error feedback as in EF-SGD (Karimireddy et al., 2019), decayed as in SparseLoCo (2025).
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.compression.codec import SparseDelta
from shoal.compression.vectors import Vector, blocks


class Residual:
    """The error vector e, float32 [P]: an array, or a tensor that stays on its device.

    beta in (0, 1] is the share of the residual that survives one round.
    """

    def __init__(self, error: Vector, beta: float) -> None:
        assert str(error.dtype).endswith("float32"), "the error vector is float32"
        assert error.ndim == 1, "the error vector is flat"
        assert 0.0 < beta <= 1.0, "beta must be in (0, 1]"
        self.error: Any = error
        self.beta = beta

    def absorb(self, delta: Vector) -> None:
        """e = beta * e + delta; delta: float32 [P], of the same type as e."""
        # `select` reports values that are not finite.
        with np.errstate(all="ignore"):
            for block in blocks(self.error):
                part = self.error[block]
                part *= self.beta
                part += delta[block]

    def subtract(self, sent: SparseDelta, scales: NDArray[np.float64]) -> None:
        """Take out what receivers decode: float32(centroid * scale) at each kept position.

        scales: float64 [T], the clip factor receivers apply to each tensor of this delta.
        """
        self._add(sent, sent.scaled(-scales))

    def restore(self, sent: SparseDelta, scales: NDArray[np.float64]) -> None:
        """Put a delta that expired back, with the scales it was subtracted with."""
        self._add(sent, sent.scaled(scales))

    def clear(self) -> None:
        """Reset the residual to zero: the way to recover from NaN or infinity."""
        self.error[...] = 0

    def _add(self, sent: SparseDelta, table: NDArray[np.float32]) -> None:
        assert len(self.error) == sent.layout.total, "the delta belongs to another model"
        sent.add_to(self.error, table)
