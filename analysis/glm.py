"""The derivatives of generalised linear models with their canonical links."""

import numpy as np

from shoal.analysis.newton import Derivatives
from shoal.analysis.query import Floats, Integers, Steps, ask
from shoal.analysis.request import BINOMIAL, GAUSSIAN
from shoal.analysis.scaling import Scaled, offsets
from shoal.analysis.site_data import SiteData


def mean_of(family: str, linear: Floats) -> Floats:
    """Apply the inverse link. For a Cox model this is the relative hazard."""
    if family == GAUSSIAN:
        return linear
    if family == BINOMIAL:
        return 1 / (1 + np.exp(np.minimum(-linear, 700)))
    return np.exp(np.minimum(linear, 700))


def deviances(family: str, outcome: Floats, linear: Floats) -> Floats:
    """Return each row's deviance."""
    if family == GAUSSIAN:
        return (outcome - linear) ** 2
    if family == BINOMIAL:
        return 2 * np.logaddexp(0, np.where(outcome == 1, -linear, linear))
    # This form has no cancellation, however large the counts are.
    excess = np.minimum(linear - np.log(np.where(outcome > 0, outcome, 1)), 300)
    return 2 * np.where(outcome > 0, outcome * (np.expm1(excess) - excess), np.exp(excess))


def glm_derivatives(scaled: Scaled, point: Floats) -> Steps[Derivatives]:
    """Return the derivatives of minus half the deviance. The intercept is the first parameter."""
    length = Derivatives.length(len(point))
    sums = yield from ask(glm_sums, length, scaled=scaled.to_json(), point=point.tolist())
    return Derivatives.decode(sums, len(point))


def glm_sums(data: SiteData, scaled: object, point: list[float]) -> Integers:
    """Answer `glm_derivatives`."""
    model, family, size = Scaled.from_json(scaled), data.request.family, len(point)
    outcome, offset = model.outcome(data), offsets(data.rows(model.selection), data.request)
    value, gradient, information = 0.0, np.zeros(size), np.zeros((size, size))
    for rows, block in model.blocks(data):
        matrix = np.column_stack([np.ones(len(block)), block])
        linear = matrix @ point + offset[rows]
        if family not in (GAUSSIAN, BINOMIAL) and linear.max() > 45:
            return Derivatives.out_of_range(size).encode()
        weights = mean = mean_of(family, linear)
        if family == GAUSSIAN:
            weights = np.ones(len(mean))
        elif family == BINOMIAL:
            weights = mean * mean_of(family, -linear)
        value -= deviances(family, outcome[rows], linear).sum() / 2
        gradient += (outcome[rows] - mean) @ matrix
        matrix *= np.sqrt(weights)[:, None]
        information += matrix.T @ matrix
    return Derivatives(value, gradient, information).encode()


QUESTIONS = (glm_sums,)
