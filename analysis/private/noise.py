"""Exact discrete Laplace and Gaussian noise, in shares that the sites add up.

The difference of two geometric values has the discrete Laplace distribution. They are drawn with
integers only, as in Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy"
(2020), because the rounding of floats can betray the value under the noise. OpenDP has that
sampler too, but can neither seed it nor divide its noise.
"""

from collections.abc import Iterator
from itertools import count

from shoal.analysis.chance import Key

# A scale is a whole number of these parts of one.
SCALE_PARTS = 1 << 10
_WORDS = 1 << 64


class Noise:
    """The noise that a key determines."""

    def __init__(self, key: Key) -> None:
        blocks = (key.of(each).words(256).view("<u8").tolist() for each in count())
        self._words: Iterator[int] = (word for block in blocks for word in block)

    def laplace(self, scale: int, shares: int) -> int:
        """Return a share. The sum k of that many has the weight exp(-|k| * SCALE_PARTS / scale)."""
        gain, loss = (self._share(self._geometric(scale), shares) for _ in range(2))
        return gain - loss

    def gaussian(self, deviation: int) -> int:
        """Return k with the weight exp(-k^2 / 2 deviation^2), by rejecting Laplace values."""
        scale, denominator = deviation * SCALE_PARTS, 2 * deviation * deviation
        while True:
            value = self._geometric(scale) - self._geometric(scale)
            whole, rest = divmod((abs(value) - deviation) ** 2, denominator)
            if self._survives(rest, denominator) and all(
                self._survives(1, 1) for _ in range(whole)
            ):
                return value

    def _below(self, limit: int) -> int:
        span = _WORDS if limit <= _WORDS else _WORDS * _WORDS
        while True:
            word = next(self._words)
            if span > _WORDS:
                word = word * _WORDS + next(self._words)
            if word < span - span % limit:
                return word % limit

    def _survives(self, numerator: int, denominator: int) -> bool:
        """Return True with the probability exp(-numerator / denominator), for a ratio up to 1."""
        trial = 1
        while self._below(denominator * trial) < numerator:
            trial += 1
        return trial % 2 == 1

    def _geometric(self, scale: int) -> int:
        while not self._survives(value := self._below(scale), scale):
            pass
        while self._survives(1, 1):
            value += scale
        return value // SCALE_PARTS

    def _share(self, total: int, shares: int) -> int:
        """Turn a geometric value into a Polya value, of which `shares` add up to a geometric one.

        In a random permutation of geometrically many things, the numbers of cycles of each length
        are independent Poisson values. Keeping each cycle by chance divides their rates.
        """
        kept = 0
        while total:
            cycle = 1 + self._below(total)
            total -= cycle
            kept += cycle * (self._below(shares) == 0)
        return kept
