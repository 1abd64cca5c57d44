"""Fit a regression model over all sites, and express it in the units of the data."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np

from shoal.analysis.cox import common_derivatives, stratified_derivatives
from shoal.analysis.errors import AnalysisError
from shoal.analysis.event_times import common_event_times
from shoal.analysis.glm import glm_derivatives
from shoal.analysis.json_form import JsonForm
from shoal.analysis.linear_algebra import logarithm, quadratic_form, total
from shoal.analysis.model import Model
from shoal.analysis.newton import Derivatives, Optimum, Penalty, Problem, maximise
from shoal.analysis.planning import Plan, compare_sites, plan
from shoal.analysis.query import Floats, Steps, both
from shoal.analysis.request import BINOMIAL, COX, GAUSSIAN, POISSON, Request
from shoal.analysis.scaling import DesignMoments, Scaled, measure_design
from shoal.analysis.study import Study
from shoal.analysis.validation import Validation, validate

INTERCEPT = "(Intercept)"


@dataclass(frozen=True)
class Coefficient(JsonForm):
    """An estimate and its standard error."""

    term: str
    estimate: float
    std_error: float


@dataclass(frozen=True)
class Effect(JsonForm):
    """A smooth term's contribution to the linear predictor at each knot, relative to its mean."""

    term: str
    knots: tuple[float, ...]
    estimates: tuple[float, ...]
    std_errors: tuple[float, ...]


@dataclass(frozen=True)
class Fit(JsonForm):
    """A model with its uncertainty, the statistics of the fit, and its validation."""

    model: Model
    coefficients: tuple[Coefficient, ...]
    effects: tuple[Effect, ...]
    statistics: dict[str, float]
    validation: Validation | None


def fit(study: Study) -> Steps[tuple[Fit, int, int]]:
    """Return the fit, and the numbers of rows used and dropped. Held-out rows are neither."""
    request = study.request
    planned = yield from plan(study)
    moments, _ = yield from both(
        measure_design(planned.design, planned.selection), compare_sites(study, planned)
    )
    scaled, rows = _scaled(request, planned, moments), moments.outcome.count
    derivatives: Callable[[Floats], Steps[Derivatives]]
    if request.common_baseline:
        common = yield from common_event_times(planned.design.outcome, planned.selection)
        derivatives = partial(common_derivatives, scaled, common)
    else:
        own = stratified_derivatives if request.family == COX else glm_derivatives
        derivatives = partial(own, scaled)
    optimum = yield from maximise(_problem(request, scaled, moments, derivatives))
    statistics = _statistics(request, scaled, moments, optimum)
    estimates = _Estimates(request, scaled, optimum, statistics)
    model = estimates.model()
    validation = (yield from validate(study, model)) if request.validation else None
    if request.ridge or request.additive:
        study.warnings.append(
            "the estimates are penalised, so their standard errors, intervals and p-values are "
            "approximate"
        )
    if statistics.get("r_squared") == 1:
        study.warnings.append("the fit is exact, so its standard errors are meaningless")
    if request.family == POISSON and statistics["deviance"] > 2 * statistics["residual_degrees"]:
        study.warnings.append(
            "the counts vary more than a Poisson model assumes, so the intervals are too narrow"
        )
    found = Fit(model, estimates.coefficients(), estimates.effects(), statistics, validation)
    return found, rows, planned.rows - rows - (validation.rows if validation else 0)


def _scaled(request: Request, planned: Plan, moments: DesignMoments) -> Scaled:
    design, outcome = planned.design, moments.outcome
    deviations = [each.deviation() for each in moments.columns]
    for label, deviation in zip(design.labels, deviations, strict=True):
        if not deviation and not request.ridge:
            raise AnalysisError(
                f'collinearity: "{label}" has the same value in all usable rows; remove its term, '
                "or add a ridge penalty"
            )
    if not (outcome.deviation() if request.family == GAUSSIAN else outcome.total):
        raise AnalysisError(
            f'"{design.outcome.variable.name}" has the same value in all usable rows'
        )
    if outcome.count <= design.width + 1 and not request.ridge:
        raise AnalysisError("the model has at least as many parameters as rows")
    return Scaled(
        design,
        planned.selection,
        tuple(each.mean for each in moments.columns),
        tuple(each or 1.0 for each in deviations),
        *((outcome.mean, outcome.deviation()) if request.family == GAUSSIAN else ()),
    )


def _problem(
    request: Request,
    scaled: Scaled,
    moments: DesignMoments,
    derivatives: Callable[[Floats], Steps[Derivatives]],
) -> Problem:
    """Set up the search, which starts at the model that has only an intercept."""
    family, outcome = request.family, moments.outcome
    labels = [INTERCEPT] * (family != COX) + scaled.design.labels
    start = np.zeros(len(labels))
    if family == BINOMIAL:
        start[0] = logarithm(outcome.mean / (1 - outcome.mean))
    elif family == POISSON:
        start[0] = logarithm(float(outcome.total) / moments.exposure)
    return Problem(
        derivatives,
        start,
        labels,
        _penalties(request, scaled, int(family != COX)),
        dispersion=lambda value: (
            max(-2 * value / outcome.count, 1e-14) if family == GAUSSIAN else 1
        ),
        typical_information=float(outcome.total) if family == COX and not request.ridge else 0.0,
        can_diverge=family != GAUSSIAN and not request.ridge,
        # A misclassified row alone costs log(2).
        perfect_value=-0.5 if family == BINOMIAL and not request.additive else math.inf,
    )


def _penalties(request: Request, scaled: Scaled, first: int) -> list[Penalty]:
    """Return the penalties on the standardised parameters, of which `first` are intercepts."""
    design, penalties = scaled.design, []
    if request.ridge:
        penalties.append(Penalty(slice(first, None), np.eye(design.width), request.ridge))
    for term, span in zip(design.terms, design.spans, strict=True) if request.additive else ():
        size = span.stop - span.start
        if len(term) == 1 and size > 1:
            # A spline's steps shrink towards zero, and categories towards their common mean.
            matrix = np.eye(size) - (1 / (size + 1) if term[0].levels else 0)
            deviations = np.array(scaled.deviations[span])
            matrix = matrix / (deviations[:, None] * deviations)
            shifted = slice(span.start + first, span.stop + first)
            penalties.append(Penalty(shifted, matrix, 1.0, is_adaptive=True))
    return penalties


def _statistics(
    request: Request, scaled: Scaled, moments: DesignMoments, optimum: Optimum
) -> dict[str, float]:
    family, rows, degrees = request.family, moments.outcome.count, optimum.degrees
    statistics = {"parameters": degrees, "iterations": float(optimum.iterations)}
    likelihood = optimum.value + moments.saturated
    if family in (BINOMIAL, COX):
        statistics["events"] = float(round(moments.outcome.total))
    if family == COX:
        statistics["null_log_likelihood"] = optimum.start_value
    else:
        unit = -2 * scaled.outcome_deviation * scaled.outcome_deviation
        statistics["deviance"] = deviance = unit * optimum.value
        statistics["null_deviance"] = unit * optimum.start_value
        statistics["residual_degrees"] = rows - degrees
    if family == GAUSSIAN:
        # An exact fit leaves only the resolution of the sums.
        deviance = max(deviance, -unit * 1e-22)
        statistics["residual_sd"] = math.sqrt(deviance / (rows - degrees))
        statistics["r_squared"] = 1 - optimum.value / optimum.start_value
        likelihood = -rows / 2 * (logarithm(math.tau * deviance / rows) + 1)
    return statistics | {"log_likelihood": likelihood, "aic": 2 * degrees - 2 * likelihood}


class _Estimates:
    """Undoes the standardisation."""

    def __init__(
        self, request: Request, scaled: Scaled, optimum: Optimum, statistics: dict[str, float]
    ) -> None:
        self._request, self._design, self._means = request, scaled.design, np.array(scaled.means)
        estimates, covariance = optimum.estimates, optimum.covariance
        if request.family == COX:
            estimates, covariance = np.append(0.0, estimates), np.pad(covariance, (1, 0))
        units = np.array([1.0, *scaled.deviations])
        # The first parameter is the linear predictor at the means of all columns.
        self._values = estimates * scaled.outcome_deviation / units
        self._values[0] += scaled.outcome_mean
        noise = statistics.get("residual_sd", 1.0) / units
        self._covariance = covariance * (noise[:, None] * noise)

    def _combination(self, weights: Floats, span: slice = slice(None)) -> tuple[float, float]:
        variance = quadratic_form(self._covariance[span, span], weights)
        return total(weights * self._values[span]), math.sqrt(max(variance, 0.0))

    def _intercept(self) -> tuple[float, float]:
        return self._combination(np.append(1.0, -self._means))

    def model(self) -> Model:
        slopes, design = self._values[1:], self._design
        sites = slice(design.width - len(design.sites[1:]), None)
        return Model(
            self._request.family,
            design,
            self._request.parsed.offset,
            self._intercept()[0],
            tuple(slopes.tolist()),
            total(slopes[sites] * self._means[sites]),
        )

    def coefficients(self) -> tuple[Coefficient, ...]:
        smooth = {each for _, _, span in self._splines() for each in range(span.start, span.stop)}
        errors = np.sqrt(self._covariance.diagonal())
        rows = zip(self._design.labels, self._values[1:].tolist(), errors[1:].tolist(), strict=True)
        slopes = tuple(Coefficient(*row) for index, row in enumerate(rows) if index not in smooth)
        if self._request.family == COX:
            return slopes
        return Coefficient(INTERCEPT, *self._intercept()), *slopes

    def effects(self) -> tuple[Effect, ...]:
        effects = []
        for name, knots, span in self._splines():
            at_knots = np.tri(len(knots), len(knots) - 1, -1) - self._means[span]
            shifted = slice(span.start + 1, span.stop + 1)
            values, errors = zip(
                *(self._combination(row, shifted) for row in at_knots), strict=True
            )
            effects.append(Effect(name, knots, values, errors))
        return tuple(effects)

    def _splines(self) -> list[tuple[str, tuple[float, ...], slice]]:
        terms = zip(self._design.terms, self._design.spans, strict=True)
        return [
            (term[0].variable.name, term[0].knots, span) for term, span in terms if term[0].knots
        ]
