"""Differentially private regression, with standard errors that include the noise."""

import math
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from shoal.analysis.errors import AnalysisError
from shoal.analysis.expression import columns_of
from shoal.analysis.linear_algebra import logarithm, product, total
from shoal.analysis.models.design import Design, Factor
from shoal.analysis.models.estimates import INTERCEPT, Coefficient
from shoal.analysis.models.model import Model
from shoal.analysis.models.regression import Fit
from shoal.analysis.private.baseline import find_baseline
from shoal.analysis.private.design import declared_range, declared_ranges, design_of
from shoal.analysis.private.gaussian import Budget
from shoal.analysis.private.newton import Search, Solution
from shoal.analysis.private.plan import entry_of
from shoal.analysis.private.scales import Scale, Scales
from shoal.analysis.private.scores import REACH, Probe, Source, columns
from shoal.analysis.private.units import require_one_unit
from shoal.analysis.query import Steps
from shoal.analysis.request import BINOMIAL, COX, GAUSSIAN, Request
from shoal.analysis.site_data import Rows
from shoal.analysis.study import Study
from shoal.tables.dictionary import Kind, plain_dictionary
from shoal.tables.table import Floats

# The noise in an information matrix grows with the square of its size, and so does its cost.
PARAMETERS_MAX = 60
_COUNT_SHARE = 0.01
# An estimate is reported if the sums have determined all but this part of its variance.
_UNDETERMINED_MAX = 0.2


def fit_privately(study: Study) -> Steps[tuple[int, Fit]]:
    """Return the number of people and their fit."""
    request, budget = study.request, Budget(study)
    has_sites = request.site_term or (request.family == COX and not request.common_baseline)
    design = design_of(request, tuple(study.sites) if has_sites else ())
    if design.width >= PARAMETERS_MAX:
        raise AnalysisError(
            f"with epsilon, a model may have at most {PARAMETERS_MAX} parameters, and a Cox model "
            "without --common-baseline has one for each site"
        )
    time = request.parsed.time
    source = Source(design, request.family, time.value if time else None)
    (count,) = yield from budget.spend(as_one, (1, _COUNT_SHARE))
    people = max(float(count.values[0]), count.deviation)
    found = yield from _solve(study, budget, people, source)
    fit = _fit(request, design, found)
    pairs = zip(fit.coefficients, fit.widening, strict=True)
    if drowned := [each.term for each, widening in pairs if widening is None]:
        study.warn(
            f"the noise drowns the estimates of {', '.join(drowned):.500}, so they are not shown; "
            "use fewer terms, merge rare categories, or include more people"
        )
    return round(max(float(count.values[0]), 0)), fit


def as_one(rows: Rows, place: int) -> Iterator[tuple[Floats]]:
    """Contribute to the number of people."""
    del place
    yield (np.ones((len(rows), 1)),)


def _solve(
    study: Study, budget: Budget, people: float, source: Source
) -> Steps[tuple[Probe, Solution] | None]:
    """Return the first probe, which has the scales, and the solution; None if nothing is known."""
    request, design, family = study.request, source.design, source.family
    ranges = [*declared_ranges(request, design), declared_range(request, design.outcome)]
    indicators = [
        all(factor.levels for factor in term)
        for term, span in zip(design.terms, design.spans, strict=True)
        for _ in range(span.start, span.stop)
    ]
    indicators += [True] * len(design.sites[1:]) + [bool(design.outcome.levels), False]
    if source.time or design.offset:
        ranges.append(declared_range(request, Factor(source.time)) if source.time else None)
    scales = yield from Scales(budget, people, columns, source).find(ranges, indicators)
    if scales is None:
        return None
    numbers = {at: (name, scales[at]) for at, name in _without_units(request, source)}
    yield from require_one_unit(study, budget, people, source, numbers)
    outcome, last = scales[design.width], scales[-1]
    mean, baseline = max(outcome.mean, 1 / people), None
    if family == GAUSSIAN:
        intercept, variance, reach = 0.0, 1.0, REACH
    elif family == BINOMIAL:
        intercept, variance = logarithm(mean / (1 - mean)), mean * (1 - mean)
        reach = max(mean, 1 - mean) / math.sqrt(variance)
    elif family == COX:
        intercept, variance, reach = 0.0, mean, 1.2 / math.sqrt(mean)
        end = 2 * abs(last.high) or 1.0
        baseline = yield from find_baseline(budget, source, people, people * mean, end)
    else:
        exposure = abs(last.mean) if design.offset else 1.0
        intercept, variance, reach = logarithm(mean / exposure), mean, REACH + 1 / math.sqrt(mean)
    standard = [*scales[: design.width], outcome if family == GAUSSIAN else Scale(0, 1, 0, 1)]
    first = baseline.basis.shape[1] if baseline else 1
    directions = np.diag(np.sqrt(np.array([first] * first + [1] * design.width) / variance))
    # A direction without information would spread its uncertainty over all others.
    is_estimated = [True] * first + [not each.is_empty for each in scales[: design.width]]
    probe = Probe(
        source,
        np.array([each.mean for each in standard]),
        np.array([each.deviation for each in standard]),
        baseline,
        np.array([intercept] * first + [0.0] * design.width),
        directions[:, is_estimated],
        variance,
    )
    return probe, (yield from Search(budget, people, reach).solve(probe))


def _without_units(request: Request, source: Source) -> Iterator[tuple[int, str]]:
    """Yield the places of the numbers in `columns` that need a column without a declared unit."""
    design = source.design
    pairs = zip(design.terms, design.spans, strict=True)
    factors = {span.start: term[0] for term, span in pairs if len(term) == 1}
    factors[design.width] = design.outcome
    if source.time:
        factors[design.width + 1] = Factor(source.time)
    for at, factor in factors.items():
        entries = {name: entry_of(request, name) for name in factor.value.columns}
        names = [name for name, it in entries.items() if it.kind is Kind.NUMBER and not it.unit]
        if names and not factor.levels:
            yield at, names[0]


def _fit(request: Request, design: Design, found: tuple[Probe, Solution] | None) -> Fit:
    """Express a solution in the units of the data."""
    # The sites' own baselines are no part of the model.
    shown = design if request.site_term else replace(design, sites=())
    has_intercept = request.family != COX
    labels = [INTERCEPT] * has_intercept + shown.labels
    sources = columns_of([each.value for each in request.parsed.variables])
    inputs = plain_dictionary({name: entry_of(request, name) for name in sources})
    if found is None:
        model = Model(request.family, shown, 0.0, (0.0,) * shown.width, inputs)
        unknown = tuple(Coefficient(each, 0.0, 0.0) for each in labels)
        return Fit(model, unknown, (), {}, widening=(None,) * len(labels))
    probe, solution = found
    first, unit = len(probe.point) - design.width, float(probe.units[-1])
    slopes = np.eye(len(probe.point))[first:] * (unit / probe.units[:-1, None])
    centring = -product(slopes[: shown.width].T, probe.centres[: shown.width])
    intercept = centring + unit * np.eye(len(probe.point))[0] * has_intercept
    forms = [intercept, *slopes[: shown.width]]
    estimates = [total(each * solution.point) for each in forms]
    estimates[0] += float(probe.centres[-1])
    coefficients, widening = [], []
    for label, form, estimate in zip(
        labels, forms[-len(labels) :], estimates[-len(labels) :], strict=True
    ):
        parts = product(solution.directions.T, form) ** 2
        variance = total(parts * solution.variances)
        coefficients.append(Coefficient(label, estimate, math.sqrt(variance)))
        is_known = (
            total(parts * solution.variances * solution.undetermined) < _UNDETERMINED_MAX * variance
        )
        exact = total(parts * solution.exact_variances)
        widening.append(math.sqrt(max(variance / exact, 1)) if is_known else None)
    sites = slice(shown.width - len(shown.sites[1:]), shown.width)
    average_site = total(np.array(estimates[1:])[sites] * probe.centres[sites])
    model = Model(request.family, shown, estimates[0], tuple(estimates[1:]), inputs, average_site)
    statistics = {"residual_sd": unit * math.sqrt(solution.dispersion)}
    return Fit(
        model,
        tuple(coefficients),
        (),
        statistics if request.family == GAUSSIAN else {},
        widening=tuple(widening),
    )
