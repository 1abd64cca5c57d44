"""Newton's method on noisy derivatives, and the uncertainty of its result.

Each step also whitens the coordinates, so that the information matrix nears the identity. Equal
noise in all coordinates is then the smallest possible part of each standard error.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from shoal.analysis.linear_algebra import eigen, matrix_product, product, total
from shoal.analysis.private.budget import Budget, NoisySum
from shoal.analysis.private.scores import (
    REACH,
    Probe,
    to_derivatives,
    to_limited,
    to_omitted,
    to_score,
)
from shoal.analysis.query import Steps
from shoal.analysis.request import BINOMIAL, GAUSSIAN, POISSON
from shoal.tables.table import Floats

# The search for a starting point ends when this share of the budget is left, at the latest.
_RESERVE = 0.7
_STEPS_MAX = 20
# A step of the search spends what keeps the noise in the information matrix at this size, up to a
# greatest share.
_SEARCH_NOISE, _SEARCH_SHARE = 0.15, 0.035
# It has arrived once a step is shorter than the first length, apart from noise. After a step that
# is longer than the second, it takes another one at once.
_NEAR, _FAR = 0.1, 0.3
# The weights may lose this multiple of the variance that the noise adds, up to a greatest loss.
_LOSS_PER_NOISE, _LOSS_MAX = 1.0, 0.4
# The share of the budget for counting the people whose scores are clipped.
_EXCESS_SHARE = 0.007
# The bounds double if that count exceeds this many standard deviations of its noise.
_CLIPPED = 2.5
# The parts of the rest for the information matrix, which depends on its noise, and for the first of
# the four last gradients. The other three divide what is left.
_INFORMATION, _FIRST_GRADIENT = (0.2, 0.45), 0.07
_LAST_GRADIENTS = (0.2, 0.4, 0.4)
# The share for one test of whether the bounds cause a bias, and the share at which these end.
_BIAS_SHARE, _BIAS_RESERVE = 0.04, 0.35
# The share of the budget for finding the columns with extreme values.
_LIMITED_SHARE = 0.01
# The final information matrix may have this much noise for the sake of wider bounds, and the second
# value where a narrower one would cause a bias.
_FINAL_NOISE, _WIDEST_NOISE = 0.1, 0.3
# The search is taken to end within about this distance of the optimum in each direction. That only
# matters where the noise hides the information, and no estimate is reported for which it does.
_PRIOR = 0.7


@dataclass(frozen=True)
class Solution:
    """The parameters, and independent directions in which they are uncertain."""

    point: Floats
    # One direction in each column.
    directions: Floats
    # For each direction: the variance, and the part of it that the sums have left undetermined.
    variances: Floats
    undetermined: Floats
    # Without privacy, the parameters would have about this variance in each of these directions.
    exact_directions: Floats
    exact_variance: float
    dispersion: float
    # The columns whose extreme values have clearly been limited. The last is the outcome.
    limited: tuple[int, ...] = ()


@dataclass(frozen=True)
class _Measured:
    """The noisy derivatives of an average person at a probe."""

    gradient: NoisySum
    # The information matrix, and the noise in one of its diagonal elements.
    eigenvalues: Floats
    eigenvectors: Floats
    deviation: float
    # The ratio of the dispersion to that of the probe.
    dispersion: NoisySum
    # The information that the weights take away in an average direction.
    loss: NoisySum
    # About the number of people whose score was clipped by much.
    excess: NoisySum

    @property
    def noise(self) -> float:
        """How far the noise moves the extreme eigenvalues."""
        return self.deviation * math.sqrt(2 * len(self.eigenvalues))

    @property
    def usable(self) -> Floats:
        """The eigenvalues, moved toward 1 as far as they differ from it by noise, and positive."""
        size, excess = len(self.eigenvalues), self.eigenvalues - 1
        # The noise of few eigenvalues often has much more than its expected size.
        kept = _signal_share(excess, self.deviation * math.sqrt((size + 1) / 2 * (1 + 6 / size)))
        return np.maximum(1 + kept * excess, min(self.noise, 0.7))

    def quadratic_form(self, step: Floats) -> float:
        """Return step' information step."""
        parts = product(self.eigenvectors.T, step)
        return total(parts * parts * self.usable)

    def step(self, gradient: Floats) -> Floats:
        return product(self.eigenvectors, product(self.eigenvectors.T, gradient) / self.usable)


def _signal_share(values: Floats, deviation: float) -> float:
    """Return the part of the squares of noisy values that is not due to their noise."""
    noise = len(values) * deviation * deviation
    return 1 - noise / max(total(values * values), noise)


def _nearest(target: float, found: NoisySum) -> float:
    """Return the value next to a target that is within a standard deviation of a noisy one."""
    value = max(float(found.values[0]), 0)
    return min(max(target, value - found.deviation), value + found.deviation)


class Search:
    """A fit of about this many people.

    Args:
        reach: How many standard deviations the residuals of an average person reach.
        leverage: The information of a person in the rarest category, over that of an average one.
    """

    def __init__(self, budget: Budget, people: float, reach: float, leverage: float) -> None:
        self._budget, self._people = budget, people
        self._reach, self._leverage = reach, leverage
        # The factor by which the search has widened the bounds of a contribution.
        self._slack = 1.0
        # The factor by which it has found the residuals to reach farther than expected.
        self._tail = 1.0

    def solve(self, probe: Probe) -> Steps[Solution]:
        """Spend the rest of the budget, starting at a probe's point and directions."""
        for _ in range(_STEPS_MAX):
            probe, has_arrived = yield from self._approach(probe)
            if has_arrived or self._budget.left < _RESERVE:
                break
        return (yield from self._conclude(probe))

    def _approach(self, probe: Probe) -> Steps[tuple[Probe, bool]]:
        """Return the next probe, and whether it differs from this one by little more than noise."""
        size, budget = probe.size, self._budget
        probe = self._bounded(probe, budget.deviation(0.03), _SEARCH_NOISE)
        share = self._share_for(probe, _SEARCH_NOISE, _SEARCH_SHARE)
        found = yield from self._measure(replace(probe, is_weighted=False), share / 3, share)
        gradient, ratio = found.gradient, _nearest(1, found.dispersion)
        if probe.source.family == POISSON:
            ratio = max(ratio, 1 / probe.dispersion)
        signal = gradient.values * _signal_share(gradient.values, gradient.deviation)
        bound_factor = self._bound_factor(probe, found)
        self._slack *= bound_factor
        is_far = total(signal * signal) > _FAR * _FAR
        # Far from the optimum, the effects that are not fitted yet would look like a tail.
        has_tail = not is_far and found.excess.values[0] > _CLIPPED * found.excess.deviation
        self._tail *= 2 if has_tail else 1
        has_arrived = (
            total(signal * signal) < _NEAR * _NEAR + size * gradient.deviation * gradient.deviation
            and bool((np.abs(found.usable - 1) < 0.3 + found.noise).all())
            and 0.7 < ratio < 1.4
            and bound_factor < 1.2
            and not has_tail
        )
        whitening = found.eigenvectors * np.sqrt(ratio / found.usable)
        probe = _moved(probe, step := _damped(probe, found.step(signal)))
        if is_far:
            # A second step with the same information costs much less than the next measurement.
            gradient = yield from self._gradient(probe, share / 3)
            after = gradient.values * _signal_share(gradient.values, gradient.deviation)
            # The first step has shown whether the information has grown on the way.
            growth = max(total((signal - after) * step) / found.quadratic_form(step), 1)
            probe = _moved(probe, _damped(probe, found.step(after) / growth))
        return replace(
            probe,
            directions=matrix_product(probe.directions, whitening),
            dispersion=probe.dispersion * ratio,
        ), has_arrived

    def _bound_factor(self, probe: Probe, found: _Measured) -> float:
        """Return a factor for the bounds that balances the cost of the weights with the noise."""
        noise = self._budget.deviation(0.5) * probe.score_max
        target = min(_LOSS_PER_NOISE * noise * noise / self._people, _LOSS_MAX)
        return min(max(math.sqrt(math.sqrt(_nearest(target, found.loss) / target)), 1), 1.5)

    def _without_bias(self, probe: Probe) -> Steps[Probe]:
        """Double the bounds for as long as that would move the estimates by more than noise.

        The bounds cause no bias if the model is true, but real data has long tails and curves.
        """
        size, budget = probe.size, self._budget
        # Among few people, no bias could stand out from the noise.
        while budget.left > _BIAS_RESERVE and self._people > 50 * budget.deviation(_BIAS_SHARE):
            # More noise in the information would drown the other estimates too.
            most = self._affordable(probe, budget.deviation(_BIAS_RESERVE / 2), _WIDEST_NOISE)
            wider = replace(
                probe,
                score_max=2 * probe.score_max,
                information_max=min(2 * probe.information_max, max(probe.information_max, most)),
                square_max=4 * probe.square_max,
            )
            (gain,) = yield from budget.spend(
                to_omitted, (size, _BIAS_SHARE), probe=probe, wider=wider
            )
            square = total(gain.values * gain.values) / (gain.deviation * gain.deviation)
            if square < size + 2 * math.sqrt(2 * size) + 2:
                break
            probe = wider
        return probe

    def _conclude(self, probe: Probe) -> Steps[Solution]:
        """Measure the information once, and average some steps from it."""
        budget, size = self._budget, probe.size
        deviation = budget.deviation(budget.left * _INFORMATION[0])
        probe = self._bounded(probe, deviation, _FINAL_NOISE)
        if probe.baseline:
            # This bound censors those at high risk, which shifts a hazard ratio that changes with
            # time. So it is wider, as far as the noise in the information can bear that.
            affordable = self._affordable(probe, deviation, _WIDEST_NOISE)
            widest = min(max(probe.information_max, affordable), 5 * probe.information_max)
            probe = replace(probe, information_max=widest)
        probe = start = yield from self._without_bias(probe)
        rest = budget.left
        least, most = (rest * each for each in _INFORMATION)
        share = max(self._share_for(probe, 2 * _FINAL_NOISE, most), least)
        found = yield from self._measure(probe, rest * _FIRST_GRADIENT, share)
        columns = probe.source.design.width + 1
        (limited,) = yield from budget.spend(to_limited, (columns, _LIMITED_SHARE), probe=probe)
        # The means of the points and of their gradients, weighted by their precision.
        place, slope = np.zeros(size), found.gradient.values
        variance = found.gradient.deviation * found.gradient.deviation
        for share in [budget.left * each for each in _LAST_GRADIENTS]:
            step = _damped(probe, found.step(slope))
            probe = _moved(start, place + step)
            gradient = yield from self._gradient(probe, share)
            # A gradient from farther away counts less.
            doubt = variance + _linearisation_error(probe, place, step)
            weight = doubt / (doubt + gradient.deviation * gradient.deviation)
            place, slope = place + weight * step, slope + weight * (gradient.values - slope)
            variance = weight * gradient.deviation * gradient.deviation
        solution = self._solution(start, found, place, slope, variance)
        is_limited = limited.values > 4 * limited.deviation
        return replace(solution, limited=tuple(np.flatnonzero(is_limited).tolist()))

    def _solution(
        self, probe: Probe, found: _Measured, place: Floats, gradient: Floats, noise: float
    ) -> Solution:
        """Solve information * step = gradient for a step from `place`. Both sides have errors.

        The error of the left side grows with the true step, whose length is unknown in turn.
        """
        values, gradient = np.maximum(found.eigenvalues, 0), product(found.eigenvectors.T, gradient)
        ratio = max(float(found.dispersion.values[0]), found.dispersion.deviation)
        # Erring upward keeps the intervals from being too narrow.
        most = ratio + found.dispersion.deviation
        if probe.source.family == POISSON:
            ratio = 1 / probe.dispersion
            most = max(most, ratio)
        sampling = most * (values + found.deviation) / self._people
        matrix_noise = found.deviation * found.deviation * (1 + 1 / len(values)) / 2
        place = product(found.eigenvectors.T, place)
        square, step = 0.0, np.zeros(len(values))
        for _ in range(50):
            errors = (
                sampling + noise + matrix_noise * square + _linearisation_error(probe, place, step)
            )
            precisions = values * values + errors / (_PRIOR * _PRIOR)
            step, variances = values * gradient / precisions, errors / precisions
            square = total(step * step + variances)
        directions = matrix_product(probe.directions, found.eigenvectors)
        return Solution(
            probe.point + product(directions, place + step),
            directions,
            # The information was measured that far from the solution.
            variances * (1 + _length(probe, place + step) / 2),
            variances / (_PRIOR * _PRIOR),
            probe.directions,
            ratio / self._people,
            probe.dispersion * ratio,
        )

    def _share_for(self, probe: Probe, noise: float, most: float) -> float:
        """Return the share with which the information matrix has this noise, or else `most`."""
        spread = probe.information_max * math.sqrt(2 * probe.size)
        return self._budget.share_for(noise * self._people / spread, most)

    def _affordable(self, probe: Probe, deviation: float, noise: float) -> float:
        """Return the bound of the information with which its eigenvalues have this noise."""
        return noise * self._people / deviation / math.sqrt(2 * probe.size)

    def _bounded(self, probe: Probe, deviation: float, noise: float) -> Probe:
        """Return a probe with bounds that are wider if there are more people for the same noise.

        Args:
            deviation: The noise of the sum of the information, before its bound scales it.
            noise: How much noise the eigenvalues may have for the sake of a wider bound.
        """
        size = probe.size
        typical = self._reach * math.sqrt(size)
        # The sampling error of the last gradients, which get half the budget, over their noise.
        clarity = math.sqrt(self._people) / (self._budget.deviation(0.5) * typical)
        # A Cox model loses its information at the other bound.
        margin = (1 if probe.baseline else self._slack) * max(1.0, math.sqrt(clarity / 2))
        least = max(2 * self._slack * size, self._leverage)
        most = self._affordable(probe, deviation, noise)
        return replace(
            probe,
            score_max=self._tail * margin * typical,
            reach=self._tail * REACH * math.sqrt(margin),
            information_max=max(least, math.sqrt(least * most)),
            square_max=self._tail
            * self._tail
            * max(REACH * REACH, noise * self._people / deviation / 10),
        )

    def _measure(
        self, probe: Probe, gradient_share: float, information_share: float
    ) -> Steps[_Measured]:
        size, has_dispersion = probe.size, probe.source.family in (GAUSSIAN, POISSON)
        row, column = np.triu_indices(size)
        scores, triangle, squares, losses, excess = yield from self._budget.spend(
            to_derivatives,
            (size, gradient_share),
            (len(row), information_share),
            (1, information_share / 6 if has_dispersion else 0),
            (1, information_share / 20),
            (1, _EXCESS_SHARE if has_dispersion and not probe.is_weighted else 0),
            probe=probe,
        )
        triangle = self._averaged(triangle, probe.information_max)
        matrix = np.zeros((size, size))
        matrix[row, column] = triangle.values / np.where(row == column, 1, math.sqrt(2))
        matrix[column, row] = matrix[row, column]
        dispersion = self._averaged(squares, probe.square_max)
        return _Measured(
            self._averaged(scores, probe.score_max),
            *eigen(matrix),
            triangle.deviation,
            dispersion if has_dispersion else NoisySum(np.ones(1), 0),
            self._averaged(losses, probe.information_max / size),
            excess,
        )

    def _gradient(self, probe: Probe, share: float) -> Steps[NoisySum]:
        (scores,) = yield from self._budget.spend(to_score, (probe.size, share), probe=probe)
        return self._averaged(scores, probe.score_max)

    def _averaged(self, found: NoisySum, bound: float) -> NoisySum:
        return NoisySum(found.values * bound / self._people, found.deviation * bound / self._people)


def _length(probe: Probe, step: Floats) -> float:
    """Return by how much a step changes the typical linear predictor, if that is not linear."""
    if probe.source.family == GAUSSIAN:
        return 0.0
    return math.sqrt(total(step * step) * probe.dispersion / probe.variance)


def _linearisation_error(probe: Probe, place: Floats, step: Floats) -> float:
    """Return about the squared error in each direction of a step with the probe's information.

    The information changes by about the same fraction as the linear predictor.
    """
    change = _length(probe, place + step / 2)
    return change * change * total(step * step) / len(step)


def _damped(probe: Probe, step: Floats) -> Floats:
    """Shorten a long step. With a log link, Newton's method would overshoot by far."""
    length = _length(probe, step)
    return step / (max(length, 1) if probe.source.family == BINOMIAL else 1 + length)


def _moved(probe: Probe, step: Floats) -> Probe:
    return replace(probe, point=probe.point + product(probe.directions, step))
