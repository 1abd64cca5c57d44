"""Agree on the design of a model: the type of each variable, its levels and its knots."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from shoal.analysis.categories import (
    Categories,
    Sketch,
    level_order,
    name_categories,
    require_categories,
    sketch,
)
from shoal.analysis.design import PARAMETERS_MAX, Design, Factor
from shoal.analysis.errors import AnalysisError
from shoal.analysis.formula import CATEGORICAL, EQUALITIES, Term, Variable
from shoal.analysis.levels import Levels
from shoal.analysis.profile import Scale, compare_scales, count_rows, measure
from shoal.analysis.quantiles import Distribution, find_knots
from shoal.analysis.query import Integers, Steps, ask, both, integers, together
from shoal.analysis.request import BINOMIAL, SURVIVAL, Request
from shoal.analysis.site_data import Selection, SiteData
from shoal.analysis.study import Study

PIECES_MAX = 64


@dataclass(frozen=True)
class Plan:
    """A design, the rows to which it applies, and what is known about its numeric variables."""

    design: Design
    selection: Selection
    scales: Mapping[str, Scale]
    # The number of all rows in the sites' tables.
    rows: int


def categorical_variables(request: Request) -> list[Variable]:
    """Return the variables whose values are categories even if they are numbers."""
    formula = request.parsed
    outcome = [formula.response] if formula.time or request.family == BINOMIAL else []
    is_grouping = request.kind == SURVIVAL
    return outcome + [v for v in formula.predictors if is_grouping or v.function == CATEGORICAL]


def numeric_variables(request: Request) -> list[Variable]:
    """Return the variables that must be numbers."""
    formula = request.parsed
    others = [*formula.predictors, *categorical_variables(request)]
    return [variable for variable in formula.variables if variable not in others]


def plan(study: Study) -> Steps[Plan]:
    """Return the plan of a fit or of survival curves, in three sums unless it has splines."""
    request, formula = study.request, study.request.parsed
    declared = categorical_variables(request)
    sketches, (usable, incomplete) = yield from both(
        together(sketch(study, v.name, counts_numbers=v in declared) for v in formula.variables),
        count_rows(),
    )
    first = dict(zip(formula.variables, sketches, strict=True))
    discrete = [v for v in first if _is_discrete(study, v, first[v])]
    categories = yield from together(require_categories(study, first[v]) for v in discrete)
    found = dict(zip(discrete, categories, strict=True))
    # Nothing numeric is summed before the rows are final: a difference would reveal those dropped.
    selection = {name: each for c in categories for name, each in c.selection.items()}
    numeric = [v.name for v in first if v not in found]
    if first[formula.response].profile.present < study.limits.min_cell_count + sum(
        each.left_out for each in categories
    ):
        raise AnalysisError("the sites together have fewer rows than the minimum cell count")
    crossed = {(formula.response,), *formula.terms}
    tables = {tuple(v for v in first if v in term and v in found) for term in crossed} - {()}
    (names, scales), _ = yield from both(
        both(
            together(name_categories(study, each) for each in categories),
            together(measure(name, selection) for name in numeric),
        ),
        together(
            [
                *(
                    _check_cells(study, [found[v] for v in t], selection)
                    for t in sorted(tables, key=repr)
                ),
                *(_check_literal(study, v) for v in first if v.function in EQUALITIES),
            ]
        ),
    )
    factors = {variable: Factor(variable) for variable in first}
    for variable, own in zip(discrete, names, strict=True):
        reference = variable.argument if variable.function == CATEGORICAL else ""
        order = level_order(found[variable], own, reference)
        levels = found[variable].levels.reordered(order)
        factors[variable] = Factor(variable, levels, tuple(own[each] for each in order))
    design = Design(
        tuple(_coded(term, formula.terms, factors) for term in formula.terms),
        _outcome(factors[formula.response], found.get(formula.response), request),
        tuple(study.sites) if request.site_term else (),
    )
    planned = Plan(design, selection, dict(zip(numeric, scales, strict=True)), usable + incomplete)
    return (yield from _with_splines(study, planned, first)) if request.additive else planned


def compare_sites(study: Study, planned: Plan) -> Steps[None]:
    """Warn about the numeric columns that have another scale at some site."""
    # The median magnitude of a logarithm or a power says little about the unit.
    plain = [v.name for v in study.request.parsed.variables if not v.function]
    yield from together(
        compare_scales(study, name, scale, planned.selection)
        for name, scale in planned.scales.items()
        if name in plain
    )


def _is_discrete(study: Study, variable: Variable, first: Sketch) -> bool:
    profile = first.profile
    if variable in categorical_variables(study.request):
        return True
    if conflict := profile.conflict(study):
        raise AnalysisError(conflict)
    is_discrete = profile.is_binary or not profile.is_numeric
    return is_discrete and variable not in numeric_variables(study.request)


def _coded(
    term: Term, terms: Sequence[Term], factors: Mapping[Variable, Factor]
) -> tuple[Factor, ...]:
    """Apply R's rule: a factor has a reference level if the term without it is in the model."""
    present = {frozenset(each) for each in (*terms, ())}
    coded = []
    for variable in term:
        factor = factors[variable]
        # A column of 0 and 1 is a number in R, unless the formula declares otherwise.
        is_category = factor.levels and (variable.function or not factor.levels.is_binary)
        is_full = bool(is_category) and frozenset(term) - {variable} not in present
        coded.append(replace(factor, is_full=is_full))
    return tuple(coded)


def _outcome(factor: Factor, found: Categories | None, request: Request) -> Factor:
    """Check that a binary outcome has two values. The second is the event."""
    if found is None or found.levels.is_binary:
        return factor
    name, is_pair = factor.variable.name, len(found.levels.keys) == len(factor.names) == 2
    # The alphabet does not tell whether "dead" or "living" is the event; 1 and 2 are R's coding.
    if is_pair and not found.left_out and (factor.names == ("1", "2") or not request.parsed.time):
        return factor
    example = factor.names[len(found.levels.keys) - 1]
    raise AnalysisError(
        f'the outcome "{name}" must be 0 or 1, or yes or no, at all sites; otherwise say what the '
        f"event is, as in {name} == {example if found.profile.is_numeric else repr(example)}"
    )


def _check_cells(study: Study, crossed: list[Categories], selection: Selection) -> Steps[None]:
    """Raise AnalysisError if a coefficient would describe fewer rows than the policy allows."""
    levels = {each.profile.name: each.levels.to_json() for each in crossed}
    length = math.prod(each.levels.size for each in crossed)
    counts = yield from ask(
        cell_counts, length, levels=[*map(list, levels.items())], selection=selection
    )
    name, least = ":".join(levels), study.limits.min_cell_count
    if ((counts > 0) & (counts < least)).any():
        raise AnalysisError(
            f'a category of "{name}" has fewer than {least} rows, the minimum cell count; combine '
            "categories, or leave it out"
        )
    formula = study.request.parsed
    is_all_events = formula.time and name == formula.response.name and counts[1:].any()
    if np.count_nonzero(counts) < 2 and not is_all_events:
        raise AnalysisError(f'"{name}" has the same value in all usable rows')


def cell_counts(data: SiteData, levels: list[tuple[str, object]], selection: Selection) -> Integers:
    """Answer with the number of rows in each combination of levels."""
    cells, size = np.zeros(len(data.rows(selection)), np.int64), 1
    for name, each in levels:
        parsed = Levels.from_json(each)
        cells = cells * parsed.size + parsed.of(data.column(name, selection))
        size *= parsed.size
    return integers(np.bincount(cells, minlength=size))


def _check_literal(study: Study, variable: Variable) -> Steps[None]:
    """Warn about sites that may spell the value of a comparison differently."""
    absent = int(variable.function == "!=")
    flags = yield from ask(is_always, len(study.sites), name=variable.name, value=absent)
    if flags.any():
        study.warnings.append(
            f'the column "{variable.column}" is never "{variable.argument}" at '
            f"{study.names(flags)}; check how the value is written there"
        )


def is_always(data: SiteData, name: str, value: int) -> Integers:
    """Answer `_check_literal`."""
    return data.attributed(bool((data.column(name).values == value).all()))


def _with_splines(study: Study, planned: Plan, first: Mapping[Variable, Sketch]) -> Steps[Plan]:
    """Replace each numeric main effect by a spline with as many pieces as the rows support."""
    design, least = planned.design, study.limits.min_cell_count
    smooth = [term[0] for term in design.terms if len(term) == 1 and not term[0].levels]
    if not smooth:
        return planned
    moments = {each: planned.scales[each.variable.name].moments for each in smooth}
    rows, fixed = moments[smooth[0]].count, design.width + 1 - len(smooth)
    sizes = [fixed + pieces * len(smooth) for pieces in range(2, PIECES_MAX + 1)]
    refusals = yield from ask(refuses_sizes, len(sizes), sizes=sizes, selection=planned.selection)
    allowed = [
        pieces
        for pieces, (size, refused) in enumerate(zip(sizes, refusals, strict=True), start=2)
        if not refused and size <= PARAMETERS_MAX and 10 * pieces**2 <= rows
    ]
    if not allowed:
        study.warnings.append("there are too few rows for smooth effects, so all are linear")
        return planned
    knots = yield from together(
        find_knots(
            Distribution.of(
                each.variable.name, planned.selection, own, first[each.variable].profile.decimals
            ),
            own,
            allowed[-1],
            least,
        )
        for each, own in moments.items()
    )
    splines = {
        (each,): (replace(each, knots=own),)
        for each, own in zip(smooth, knots, strict=True)
        if len(own) > 2
    }
    terms = tuple(splines.get(term, term) if len(term) == 1 else term for term in design.terms)
    return replace(planned, design=replace(design, terms=terms))


def refuses_sizes(data: SiteData, sizes: list[int], selection: Selection) -> Integers:
    """Answer for each number of parameters whether the site's policy forbids it."""
    return integers([not data.permits(size, selection) for size in sizes])


QUESTIONS = (cell_counts, is_always, refuses_sizes)
