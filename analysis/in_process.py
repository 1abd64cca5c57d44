"""Run an analysis over tables on this machine, without nodes."""

from collections.abc import Callable, Mapping
from os import PathLike

import numpy as np

from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.protocol import analyse
from shoal.analysis.query import Integers, Query, Steps, T
from shoal.analysis.request import Limits, Request
from shoal.analysis.result import Result
from shoal.analysis.site import Site


def drive(steps: Steps[T], total: Callable[[Query], Integers]) -> T:
    """Run a generator to its end, with a function that returns the sum for each query."""
    try:
        query = next(steps)
        while True:
            query = steps.send(total(query))
    except StopIteration as end:
        result: T = end.value
        return result


def run_in_process(
    request: Request,
    sources: Mapping[str, str | PathLike[str]],
    limits: Limits | None = None,
    record: list[tuple[Query, Integers]] | None = None,
) -> Result:
    """Return the result for the tables of these sites; raises AnalysisError.

    Each query and its sum is appended to `record`.
    """
    limits = limits or Limits()
    sites = {
        name: Site(str(source), request, limits, place, len(sources))
        for place, (name, source) in enumerate(sources.items())
    }

    def total(query: Query) -> Integers:
        sums = np.zeros(query.length, np.int64)
        for name, site in sites.items():
            try:
                sums += site.answer(query)
            except SiteError as error:
                raise AnalysisError(f"{name}: {error.shared}") from error
        if record is not None:
            record.append((query, sums))
        return sums

    return drive(analyse(request, [*sources], limits), total)
