"""What the checked statements of a sum show about each member's update.

An inner product with an update is unbiased, since the seed was drawn after the words were fixed.
Its standard error is 1 / 90 of the product of the two lengths, in the units of the words and with
the blur. Nothing here affects a checkpoint, so it may use any arithmetic.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.sliced.sketch import CELLS, ROWS, CountSketch
from shoal.compression.layout import Layout
from shoal.compression.vectors import Array

# Beyond this ratio of the lengths with and without the blur, the latter is too uncertain.
BLURRED_MAX = 3


@dataclass(frozen=True, eq=False)
class Sketches:
    """cells: each member's blurred sketch. weight_bits: the bit lengths of their weights.

    unstated: the members without a statement, whose cells are what remains of the sum's.
    factors: for each chunk, what one word adds to the mean. unit: the same for a typical word of
    the sum. pair_blur: the expected squared norm of one pair's noise, and a member has `pairs`.
    """

    sketch: CountSketch
    cells: Mapping[bytes, NDArray[np.float64]]
    weight_bits: Mapping[bytes, int]
    unstated: frozenset[bytes]
    layout: Layout
    factors: NDArray[np.float64]
    unit: float
    pair_blur: float
    pairs: float

    def _scaled(self, values: Array) -> Array:
        values *= np.repeat(np.float32(self.factors), np.diff(self.layout.chunk_offsets))
        return values

    def step(self, member: bytes, decoy: int = 0) -> Array:
        """Return a member's part of the mean, plus noise that is many times as long.

        A `decoy` other than 0 gives only such noise.
        """
        sketch = self.sketch.decoy(decoy)
        # The words are those of the start minus the trained weights.
        return self._scaled(sketch.transposed(-self.cells[member], self.layout.total))

    def shares(self) -> dict[bytes, float]:
        """The members' shares of the weight, to within a factor of two."""
        total = sum(2 ** self.weight_bits[member] for member in self.cells)
        return {member: 2 ** self.weight_bits[member] / total for member in self.cells}

    def pulls(self, way: Array) -> dict[bytes, float]:
        """Return the inner product of a vector with each member's update."""
        cells, shares = self.sketch.of(self._scaled(way.copy())), self.shares()
        return {n: -float(cells @ each) / ROWS / shares[n] for n, each in self.cells.items()}

    def blurred_norm(self, member: bytes) -> float:
        """Return the length of a member's part of the mean, with the blur."""
        return self.unit * float(np.linalg.norm(self.cells[member])) / math.sqrt(ROWS)

    def norm(self, member: bytes) -> float:
        """Return that length without the blur, but no less than twice its uncertainty."""
        blur = self.unit**2 * self.pairs * self.pair_blur
        return math.sqrt(max(self.blurred_norm(member) ** 2 - blur, blur * math.sqrt(8 / CELLS)))

    @property
    def is_sharp(self) -> bool:
        """Whether most updates are long enough beside the blur to be compared with each other."""
        sharp = sum(self.blurred_norm(each) <= BLURRED_MAX * self.norm(each) for each in self.cells)
        return 2 * sharp > len(self.cells)

    def vectors(self) -> dict[bytes, NDArray[Any]]:
        """Return vectors with the lengths of the updates, and cosines that the blur has reduced."""
        # The last value makes up for the noise that two members have with opposite signs.
        last, shares = math.sqrt(ROWS * self.pair_blur), self.shares()
        found = {member: np.append(each, last) for member, each in self.cells.items()}
        return {
            member: each * (self.norm(member) / shares[member] / (np.linalg.norm(each) or 1.0))
            for member, each in found.items()
        }
