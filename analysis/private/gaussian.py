"""The only question of a private fit: sums of clipped vectors, with the Gaussian mechanism.

Each person contributes one vector to a sum, and a longer one is shortened to the length 1. With
noise of the standard deviation s, the sum is 1/s-GDP (Dong, Roth and Su, "Gaussian Differential
Privacy"). The values of 1/s^2 add up over the sums of an analysis, also if each sum and its noise
are chosen from the earlier ones, whatever another site has added to those.

The sums are integers, and the noise is discrete. It spans so many integers that it is, to far more
digits than delta has, continuous noise that has been rounded at random.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np

from shoal.analysis.private.noise import Noise
from shoal.analysis.private.sums import copies_of_noise, shares_of
from shoal.analysis.query import Steps, ask, integers
from shoal.analysis.site_data import Rows, SiteData
from shoal.analysis.study import Study
from shoal.tables.table import Floats, Integers

# A vector of the length 1 has this length in integers.
UNIT = 1 << 30
# Shares of a budget are whole numbers of these parts.
_PARTS = 10_000
# Is called with a site's rows and its place. For each block of people, it yields a matrix for each
# sum, with a row for each person. A row must depend on no other person.
Contribute = Callable[..., Iterable[Sequence[Floats]]]


@dataclass(frozen=True)
class NoisySum:
    """A sum over all people, and the standard deviation of the noise in each of its values."""

    values: Floats
    deviation: float


def noise_multiplier(epsilon: float, delta: float) -> Fraction:
    """Return the least noise with three significant digits that gives a sum this guarantee.

    All sites must find the same value, and the last digits of `math.erfc` depend on the platform.
    """

    def delta_of(noise: float) -> float:
        def tail(value: float) -> float:
            return math.erfc(value / math.sqrt(2)) / 2

        shift, half = epsilon * noise, 0.5 / noise
        return tail(shift - half) - math.exp(epsilon) * tail(shift + half)

    grid = (digits * Fraction(10) ** power for power in range(-4, 3) for digits in range(100, 1000))
    return next(each for each in grid if delta_of(float(each)) <= delta)


class Budget:
    """What is left of the epsilon of an analysis. Its shares add up to 1."""

    def __init__(self, study: Study) -> None:
        self._study, self._left = study, _PARTS
        self._multiplier = noise_multiplier(study.request.epsilon, study.request.delta)

    @property
    def left(self) -> float:
        """The share that has not been spent."""
        return self._left / _PARTS

    def deviation(self, share: float) -> float:
        """Return the noise of a sum that has this share."""
        return float(self._multiplier) * math.sqrt(copies_of_noise(self._study) / share)

    def share_for(self, deviation: float, most: float) -> float:
        """Return the share that gives a sum no more than this noise, or else `most`."""
        ratio = self.deviation(1) / deviation
        return min(most, max(ratio * ratio, 10 / _PARTS))

    def spend(
        self, contribute: Contribute, *sums: tuple[int, float], **arguments: Any
    ) -> Steps[list[NoisySum]]:
        """Return some sums, each of which is given by its length and its share."""
        lengths = [length for length, _ in sums]
        parts = [max(1, int(share * _PARTS)) for _, share in sums]
        self._left -= sum(parts)
        if self._left < 0:
            raise ArithmeticError("the sums would exceed the epsilon of the analysis")
        variances = [math.ceil((UNIT * self._multiplier) ** 2 * _PARTS / each) for each in parts]
        totals = yield from ask(
            noisy_vectors,
            sum(lengths),
            nonce=next(self._study.nonces),
            variances=variances,
            contribute=contribute,
            lengths=lengths,
            arguments=[*arguments.items()],
        )
        pieces = np.split(totals / UNIT, np.cumsum(lengths)[:-1])
        deviations = (self.deviation(each / _PARTS) for each in parts)
        return [*map(NoisySum, pieces, deviations, strict=True)]


def noisy_vectors(data: SiteData, nonce: int, variances: Sequence[int], **sums: Any) -> Integers:
    """Answer `Budget.spend`."""
    noise, shares = Noise(data.secret.of("private", nonce)), shares_of(data.study, data.place)
    answers = []
    for exact, variance in zip(
        exact_vectors(data.used, data.place, **sums), variances, strict=True
    ):
        deviation = math.isqrt(variance // shares) + 1
        answers.append(exact + np.array([noise.gaussian(deviation) for _ in exact], np.int64))
    return integers(*answers)


def exact_vectors(
    rows: Rows,
    place: int,
    contribute: Contribute,
    lengths: Sequence[int],
    arguments: list[tuple[str, Any]],
) -> list[Integers]:
    """Return the sums without their noise."""
    totals = [np.zeros(length, np.int64) for length in lengths]
    with np.errstate(all="ignore"):
        for block in contribute(rows, place, **dict(arguments)):
            for total, vectors in zip(totals, block, strict=True):
                total += _clipped(vectors).sum(axis=0)
    return totals


def _clipped(vectors: Floats) -> Integers:
    """Return integers whose rows are at most UNIT long. A row that is not finite counts as 0."""
    lengths = np.sqrt(np.einsum("ij,ij->i", vectors, vectors))
    # The 1 covers the rounding of the length, and the conversion rounds toward zero.
    scaled = vectors * ((UNIT - 1) / np.maximum(lengths, 1))[:, None]
    scaled[~np.isfinite(lengths)] = 0
    return scaled.astype(np.int64)
