"""Run an analysis as a sequence of sums over the sites.

Every site runs the same generator on the same sums. It uses only integers, fractions and exactly
rounded operations, so its queries and its result have the same bits on every machine.
"""

from collections.abc import Sequence

from shoal.analysis.errors import AnalysisError
from shoal.analysis.query import SITES_MAX, Steps
from shoal.analysis.regression import fit
from shoal.analysis.request import FIT, STATS, Limits, Request
from shoal.analysis.result import Result
from shoal.analysis.study import Study
from shoal.analysis.summary import summarise
from shoal.analysis.survival import estimate_survival


def analyse(request: Request, site_names: Sequence[str], limits: Limits) -> Steps[Result]:
    """Yield queries, receive the sum of all sites' answers to each, and return the result.

    Raises AnalysisError, with the same message at every site.
    """
    if not 0 < len(site_names) <= SITES_MAX:
        raise AnalysisError(f"an analysis needs between 1 and {SITES_MAX} sites")
    study = Study(request, site_names, limits)
    summary = fitted = survival = None
    try:
        if request.kind == STATS:
            summary, used, dropped = yield from summarise(study)
        elif request.kind == FIT:
            fitted, used, dropped = yield from fit(study)
        else:
            survival, used, dropped = yield from estimate_survival(study)
    except AnalysisError:
        raise
    except (ArithmeticError, LookupError, RecursionError, TypeError, ValueError) as error:
        # The sums are untrusted input, and no true data has, for example, a negative variance.
        raise AnalysisError("the sums are inconsistent; a site has sent wrong values") from error
    sites, warnings = tuple(site_names), tuple(study.warnings)
    return Result(request, sites, limits, used, dropped, warnings, summary, fitted, survival)
