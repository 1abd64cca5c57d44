"""Standardise a design, so that fixed-point sums are precise at any scale of the columns."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from shoal.analysis.column import Table
from shoal.analysis.design import Design
from shoal.analysis.errors import SiteError
from shoal.analysis.fixed_point import MOMENTS_LENGTH, VALUE_MAX, Moments, encode_moments
from shoal.analysis.json_form import JsonForm
from shoal.analysis.query import Floats, Integers, Steps, ask
from shoal.analysis.request import COX, POISSON, Request
from shoal.analysis.site_data import Selection, SiteData


@dataclass(frozen=True)
class Scaled(JsonForm):
    """A design with the mean and deviation of each column, and of a Gaussian outcome."""

    design: Design
    selection: Selection
    means: tuple[float, ...]
    deviations: tuple[float, ...]
    outcome_mean: float = 0.0
    outcome_deviation: float = 1.0

    def blocks(self, data: SiteData) -> Iterator[tuple[slice, Floats]]:
        """Yield a site's standardised matrix, block by block."""
        for rows, block in self.design.blocks(data.rows(self.selection), data.place):
            block -= self.means
            block /= self.deviations
            yield rows, block

    def outcome(self, data: SiteData) -> Floats:
        """Return a site's standardised outcome."""
        values = self.design.outcome.read(data.rows(self.selection))
        return (values - self.outcome_mean) / self.outcome_deviation


@dataclass(frozen=True)
class DesignMoments:
    """The moments of the columns and the outcome, and two totals of a Poisson model."""

    columns: list[Moments]
    outcome: Moments
    exposure: float
    # The log-likelihood of the model that predicts every count exactly.
    saturated: float


def offsets(table: Table, request: Request) -> Floats:
    """Return what the formula adds to the linear predictor of each row."""
    offset = request.parsed.offset
    return table.columns[offset.name].values if offset else np.zeros(len(table))


def measure_design(design: Design, selection: Selection) -> Steps[DesignMoments]:
    """Return the moments over all sites. Each site first checks the model against its policy."""
    length = MOMENTS_LENGTH * (design.width + 3)
    sums = yield from ask(design_moments, length, design=design.to_json(), selection=selection)
    *columns, outcome, exposure, saturated = Moments.decode(sums)
    return DesignMoments(columns, outcome, float(exposure.total), float(saturated.total))


def design_moments(data: SiteData, design: object, selection: Selection) -> Integers:
    """Answer `measure_design`."""
    parsed, table, family = Design.from_json(design), data.rows(selection), data.request.family
    data.check_parameters(parsed.width + (family != COX), selection)
    columns = [Moments()] * parsed.width
    for _, block in parsed.blocks(table, data.place):
        if np.abs(block).max(initial=0) > VALUE_MAX:
            raise SiteError(f"an interaction has a value beyond {VALUE_MAX:g}")
        columns = [sum_ + Moments.of(own) for sum_, own in zip(columns, block.T, strict=True)]
    outcome, exposure, saturated = parsed.outcome.read(table), 0.0, 0.0
    if family == POISSON:
        if np.abs(offset := offsets(table, data.request)).max() > 80:
            raise SiteError("the offset is too large for a logarithm; write offset(log(COLUMN))")
        exposure = np.exp(offset).sum()
        values, counts = np.unique(outcome[outcome > 0], return_counts=True)
        factorials = np.array([math.lgamma(each + 1) for each in values.tolist()])
        saturated = (counts * (values * np.log(values) - values - factorials)).sum()
    totals = (Moments.of(np.array([each])) for each in (exposure, saturated))
    return encode_moments([*columns, Moments.of(outcome), *totals])


QUESTIONS = (design_moments,)
