"""Differentially private regression, with standard errors that include the noise."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from shoal.analysis.errors import AnalysisError
from shoal.analysis.linear_algebra import logarithm
from shoal.analysis.models.design import Design, Factor
from shoal.analysis.models.regression import Fit
from shoal.analysis.private.baseline import find_baseline
from shoal.analysis.private.budget import Budget
from shoal.analysis.private.design import declared_range, declared_ranges, design_of
from shoal.analysis.private.discovery import Completed
from shoal.analysis.private.estimates import fit_of, unknown_fit
from shoal.analysis.private.newton import Search
from shoal.analysis.private.plan import entry_of
from shoal.analysis.private.scales import Scale, Scales
from shoal.analysis.private.scores import REACH, Probe, Source
from shoal.analysis.private.units import find_other_unit
from shoal.analysis.query import Steps
from shoal.analysis.request import BINOMIAL, COX, GAUSSIAN, TO_EXACT, Request
from shoal.analysis.study import Study
from shoal.tables.dictionary import Kind

# The noise in an information matrix grows with the square of its size, and so does its cost.
PARAMETERS_MAX = 60
# The noise in the eigenvalues of the information that a rare category may cause.
_RARE_NOISE = 0.2
# Sites get their own baseline hazards if their people outnumber the least noise by this factor.
_SITE_CLARITY = 50


def fit_privately(study: Study, budget: Budget, completed: Completed, people: float) -> Steps[Fit]:
    """Return the fit to about this many people."""
    request = completed.request
    has_sites = request.site_term or (request.family == COX and not request.common_baseline)
    is_small = people / len(study.sites) < _SITE_CLARITY * budget.deviation(1)
    if has_sites and is_small and not request.site_term and len(study.sites) > 1:
        has_sites = False
        study.warn("the noise would drown a baseline hazard for each site, so the sites share one")
    design = design_of(request, tuple(study.sites) if has_sites else ())
    if design.width >= PARAMETERS_MAX:
        raise AnalysisError(
            f"a private model may have at most {PARAMETERS_MAX} parameters, and a Cox model "
            f"without --common-baseline has one for each site; {TO_EXACT}"
        )
    time = request.parsed.time
    source = Source(design, request.family, time.value if time else None)
    if scales := (yield from _find_scales(study, budget, completed, people, source)):
        scales = _with_rare_as_empty(budget, people, design, scales)
        probe, reach = yield from _first_probe(budget, people, source, scales)
        shares = (
            each.mean for each in scales[: design.width] if each.is_indicator and not each.is_empty
        )
        search = Search(budget, people, reach, 1.5 / min(shares, default=1))
        solution = yield from search.solve(probe)
        fit = fit_of(request, probe, solution)
        outcome = scales[design.width]
        # The largest values of such an outcome are too rare to stand out from the noise.
        is_skewed = (
            request.family == GAUSSIAN and outcome.low >= 0 and outcome.deviation > 2 * outcome.mean
        )
        for at in sorted({*solution.limited, *([design.width] if is_skewed else [])}):
            name = [*design.labels, design.outcome.name][at]
            if not scales[at].is_indicator:
                study.warn(
                    f'"{name}" has extreme values, whose influence a private fit must limit, so '
                    "the estimates may be far from those of an exact fit; transform it, as with "
                    "log(), or divide it into categories"
                )
        pairs = zip(design.labels, scales, strict=False)
        if empty := [label for label, scale in pairs if scale.is_empty]:
            study.warn(
                f"too few people have {', '.join(empty):.500} to stand out from the noise, so the "
                "model counts them with the reference"
            )
    else:
        fit = unknown_fit(request, design)
    estimates = zip(fit.coefficients, fit.widening, strict=True)
    if drowned := [each.term for each, widening in estimates if widening is None]:
        study.warn(
            f"the noise drowns the estimates of {', '.join(drowned):.500}, so they are not shown; "
            "use fewer terms, merge rare categories, or include more people"
        )
    return fit


def _find_scales(
    study: Study, budget: Budget, completed: Completed, people: float, source: Source
) -> Steps[list[Scale] | None]:
    """Return each variable's scale; raises AnalysisError if the sites' units differ."""
    request, design = completed.request, source.design
    ranges = [*declared_ranges(request, design), declared_range(request, design.outcome)]
    indicators = [
        all(it.levels or it.value.definition.text in completed.flags for it in term)
        for term, span in zip(design.terms, design.spans, strict=True)
        for _ in range(span.start, span.stop)
    ]
    indicators += [True] * len(design.sites[1:]) + [bool(design.outcome.levels), False]
    if source.time or design.offset:
        ranges.append(declared_range(request, Factor(source.time)) if source.time else None)
    ranges = [(0.0, 1.0) if is_on else it for it, is_on in zip(ranges, indicators, strict=False)]
    found = yield from Scales(budget, people, source).find(ranges, indicators)
    outcome = found[design.width]
    is_unseen = outcome and outcome.is_empty and not outcome.is_indicator
    if len(scales := [each for each in found if each]) < len(found) or is_unseen:
        return None
    numbers = {at: (name, scales[at]) for at, name in _without_units(request, source)}
    if other := (yield from find_other_unit(study, budget, people, source, numbers)):
        raise AnalysisError(other[1])
    return scales


def _with_rare_as_empty(
    budget: Budget, people: float, design: Design, scales: Sequence[Scale]
) -> list[Scale]:
    """Mark the rare categories as empty, so that their people count with the reference.

    Such people have a high leverage. A bound that admits it would add noise to all estimates.
    """
    size = design.width + 1
    needed = budget.deviation(0.3) * math.sqrt(2 * size) / _RARE_NOISE
    least = min(needed / people, 1 / (2 * size + 8))
    return [
        replace(each, is_empty=each.is_empty or each.mean < least) if each.is_indicator else each
        for each in scales
    ]


def _first_probe(
    budget: Budget, people: float, source: Source, scales: Sequence[Scale]
) -> Steps[tuple[Probe, float]]:
    """Return the model without effects, and how far its residuals reach in standard deviations."""
    design, family = source.design, source.family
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
    return probe, reach


def _without_units(request: Request, source: Source) -> Iterator[tuple[int, str]]:
    """Yield the places of the variables that need a column without a declared unit."""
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
