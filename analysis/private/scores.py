"""What each person contributes to one step of a private fit.

Clipping a score would bias the estimates, because it hits the people with surprising outcomes. So
each person first gets a weight that depends only on the predictors, and that makes clipping rare.
Such weights leave the mean score of the true model at zero (Mallows' estimator).

A Cox model's partial likelihood is no sum over people. It is fitted as a Poisson model of the
follow-up in short intervals (baseline.py).
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from shoal.analysis.expression import Expression
from shoal.analysis.models.design import Design
from shoal.analysis.models.glm import mean_of
from shoal.analysis.request import BINOMIAL, GAUSSIAN
from shoal.analysis.site_data import Rows
from shoal.tables.table import Floats

# The least `reach` of a probe.
REACH = 2.5
# A value is extreme from this many standard deviations on.
_EXTREME = 5.0
# Each person has a matrix, so a block has only as many people as fit this many values.
_BLOCK_VALUES = 1 << 18


@dataclass(frozen=True)
class Source:
    """A model, before anything is known about its data."""

    design: Design
    family: str
    # For a Cox model.
    time: Expression | None

    def blocks(self, rows: Rows, place: int) -> Iterator[Floats]:
        """Yield the columns of the design, then the outcome, then the time or the exposure."""
        design = self.design
        last = rows.numbers(self.time) if self.time else np.exp(design.offsets(rows))
        outcome, height = design.outcome.read(rows), _BLOCK_VALUES // (design.width + 10) ** 2
        for own, block in design.blocks(rows, place):
            whole = np.column_stack([block.T, outcome[own], last[own]])
            yield from np.array_split(whole, math.ceil(len(whole) / height))


@dataclass(frozen=True, eq=False)
class Baseline:
    """The intervals of a Cox model, and the value of each of its spline's parameters in them."""

    edges: Floats
    basis: Floats
    # The hazard of all people in each interval, which the spline multiplies on a log scale.
    hazards: Floats


@dataclass(frozen=True, eq=False)
class Probe:
    """Where the derivatives are taken, in which coordinates, and the bounds of a contribution."""

    source: Source
    # Of the design's columns and of the outcome.
    centres: Floats
    units: Floats
    baseline: Baseline | None
    # The intercept or the baseline's parameters, followed by those of the standardised columns.
    point: Floats
    # Each column is a direction in which the information of an average person is about 1. A
    # parameter whose row is zero stays as it is.
    directions: Floats
    # The information of an average person about the linear predictor.
    variance: float
    dispersion: float = 1.0
    # The bounds of a person's score, information and squared residual.
    score_max: float = 1.0
    information_max: float = 1.0
    square_max: float = 1.0
    # Residuals of up to this many standard deviations are never clipped.
    reach: float = REACH
    # Whether the information has the weights of the scores. Whitening with a weighted information
    # would stretch the directions with small weights, and so make those weights smaller still.
    is_weighted: bool = True

    @property
    def size(self) -> int:
        """The number of parameters that are estimated."""
        return int(self.directions.shape[1])


class _Derivatives(NamedTuple):
    """For each person of a block."""

    scores: Floats
    informations: Floats
    # The squared Pearson residual, over the dispersion.
    squares: Floats
    # The trace of the information that the weight has taken away.
    losses: Floats
    weights: Floats


def to_score(rows: Rows, place: int, probe: Probe) -> Iterator[tuple[Floats]]:
    """Contribute to the gradient."""
    for each in _derivatives(rows, place, probe):
        yield (each.scores / probe.score_max,)


def to_derivatives(rows: Rows, place: int, probe: Probe) -> Iterator[tuple[Floats, ...]]:
    """Contribute the score, the information's upper triangle, the square, loss and excess."""
    row, column = np.triu_indices(probe.size)
    # With these factors, the length of a triangle is the Frobenius norm of its matrix.
    factors = np.where(row == column, 1, math.sqrt(2)) / probe.information_max
    for each in _derivatives(rows, place, probe):
        yield (
            each.scores / probe.score_max,
            each.informations[:, row, column] * factors,
            each.squares[:, None] / probe.square_max,
            each.losses[:, None] / probe.information_max,
            _excess(probe, each)[:, None],
        )


def to_omitted(rows: Rows, place: int, probe: Probe, wider: Probe) -> Iterator[tuple[Floats]]:
    """Contribute what a person's score would gain from wider bounds."""
    pairs = zip(*(_derivatives(rows, place, it) for it in (probe, wider)), strict=True)
    for narrow, wide in pairs:
        gain = _within(wide.scores, wider.score_max) - _within(narrow.scores, probe.score_max)
        # Most gains are a small part of the bound, so clipping the others there saves much noise.
        yield (3 * gain / probe.score_max,)


def _within(scores: Floats, bound: float) -> Floats:
    return scores / np.maximum(np.linalg.norm(scores, axis=1, keepdims=True) / bound, 1)


def to_limited(rows: Rows, place: int, probe: Probe) -> Iterator[tuple[Floats]]:
    """Contribute to the column whose extreme value has cost a person half of their influence."""
    blocks = probe.source.blocks(rows, place)
    for block, each in zip(blocks, _derivatives(rows, place, probe), strict=True):
        distances = np.abs((block[:, :-1] - probe.centres) / probe.units)
        distances[:, -1] = _EXTREME
        is_limited = np.zeros(distances.shape)
        is_limited[np.arange(len(block)), distances.argmax(axis=1)] = each.weights < 0.5
        is_limited[:, -1] = _excess(probe, each)
        yield (is_limited,)


def _excess(probe: Probe, found: _Derivatives) -> Floats:
    """Return by what part of the bound each score exceeds it, up to 1."""
    return np.clip(np.linalg.norm(found.scores, axis=1) / probe.score_max - 1, 0, 1)


def _derivatives(rows: Rows, place: int, probe: Probe) -> Iterator[_Derivatives]:
    first = len(probe.point) - probe.source.design.width
    for block in probe.source.blocks(rows, place):
        standard = (block[:, :-1] - probe.centres) / probe.units
        predictors, outcome = standard[:, :-1], standard[:, -1]
        linear, vectors = predictors @ probe.point[first:], predictors @ probe.directions[first:]
        if probe.baseline:
            yield _of_cox(probe, probe.baseline, linear, vectors, outcome, block[:, -1])
        else:
            linear += probe.point[0] + np.log(block[:, -1])
            yield _of_glm(probe, linear, vectors + probe.directions[0], outcome)


def _of_glm(probe: Probe, linear: Floats, vectors: Floats, outcome: Floats) -> _Derivatives:
    family, dispersion = probe.source.family, probe.dispersion
    mean = mean_of(family, linear)
    if family == BINOMIAL:
        variance, reach = mean * (1 - mean), np.maximum(mean, 1 - mean)
    elif family == GAUSSIAN:
        variance, reach = (
            np.ones(len(mean)),
            np.full(len(mean), probe.reach * math.sqrt(dispersion)),
        )
    else:
        # Counts that vary more than Poisson's usually do so in proportion to their mean.
        spread = np.sqrt(mean + (dispersion - 1) * mean * mean / probe.variance)
        variance, reach = mean, 1 + probe.reach * spread
    lengths, residuals = np.linalg.norm(vectors, axis=1), outcome - mean
    # With these weights, neither a residual up to `reach` nor the information is clipped.
    excess = np.maximum(
        lengths * reach / probe.score_max, lengths * lengths * variance / probe.information_max
    )
    weights = 1 / np.maximum(excess, dispersion)
    weighted = vectors * ((weights if probe.is_weighted else 1 / dispersion) * variance)[:, None]
    return _Derivatives(
        vectors * (weights * residuals)[:, None],
        weighted[:, :, None] * vectors[:, None],
        residuals * residuals / (dispersion * variance),
        (1 / dispersion - weights) * variance * lengths * lengths,
        weights * dispersion,
    )


def _of_cox(
    probe: Probe, baseline: Baseline, linear: Floats, vectors: Floats, event: Floats, time: Floats
) -> _Derivatives:
    first = baseline.basis.shape[1]
    # A person's vector in an interval is the sum of `vectors` and of this one.
    shifts = baseline.basis @ probe.directions[:first]
    squares = (vectors**2).sum(axis=1)[:, None] + 2 * vectors @ shifts.T + (shifts**2).sum(axis=1)
    lengths = np.sqrt(squares)
    weights = np.minimum(1, probe.score_max / lengths)
    rates = np.exp(baseline.basis @ probe.point[:first]) * baseline.hazards
    hazards = np.exp(linear)[:, None] * rates
    # Instead of being clipped, a long survivor is censored at either bound, which causes no bias.
    # A clipped information would understate the curvature, and Newton's method would oscillate.
    weights *= np.minimum(
        _part_within(weights * hazards * lengths, probe.score_max),
        _part_within(weights * hazards * squares, probe.information_max),
    )
    events, lived = _follow_up(baseline, hazards, event, time)
    counted, expected = weights * events, weights * lived
    residuals = counted - expected
    expected = expected if probe.is_weighted else lived
    totals, shifted = expected.sum(axis=1)[:, None], expected @ shifts
    cross = vectors[:, :, None] * (shifted + vectors * totals / 2)[:, None]
    products = (shifts[:, :, None] * shifts[:, None]).reshape(len(shifts), -1)
    informations = cross + cross.transpose(0, 2, 1) + (expected @ products).reshape(cross.shape)
    return _Derivatives(
        vectors * residuals.sum(axis=1)[:, None] + residuals @ shifts,
        informations,
        np.zeros(len(time)),
        ((lived - expected) * squares).sum(axis=1),
        weights.max(axis=1),
    )


def _follow_up(
    baseline: Baseline, hazards: Floats, event: Floats, time: Floats
) -> tuple[Floats, Floats]:
    """Return each person's observed and expected events in each interval.

    Only the interval of a time is used, so ties need no rule. Who is censored in one was at risk
    for half of it, and who has the event for as long as the model expects of such a person.
    """
    ahead = np.searchsorted(baseline.edges[1:], time)[:, None] - np.arange(hazards.shape[1])
    events, expected = (ahead == 0) * event[:, None], hazards * np.clip(ahead + 0.5, 0, 1)
    last = hazards[events > 0]
    expected[events > 0] = 1 - last / np.expm1(last)
    return events, expected


def _part_within(amounts: Floats, limit: float) -> Floats:
    """Return the part of each amount that is added before the sum of its row reaches a limit."""
    after = amounts.cumsum(axis=1)
    return np.where(after <= limit, 1, np.clip(1 - (after - limit) / amounts, 0, 1))
