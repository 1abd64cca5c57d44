"""One site of an analysis: it reads its table once, and answers the queries."""

from collections.abc import Callable
from functools import cached_property

import numpy as np

from shoal.analysis import (
    categories,
    cox,
    event_times,
    glm,
    planning,
    profile,
    quantiles,
    scaling,
    summary,
    survival,
    validation,
)
from shoal.analysis.column import Table
from shoal.analysis.errors import SiteError
from shoal.analysis.query import MAGNITUDE_LIMIT, Integers, Query, integers
from shoal.analysis.reading import read_table
from shoal.analysis.request import COX, FIT, STATS, Limits, Request
from shoal.analysis.site_data import SiteData
from shoal.analysis.variables import complete_rows, numbers_of

_QUESTIONS: dict[str, Callable[..., Integers]] = {
    question.__name__: question
    for module in (
        *(profile, categories, quantiles, summary),
        *(planning, scaling, glm, event_times, cox, survival, validation),
    )
    for question in module.QUESTIONS
}


def answer_query(data: SiteData, query: Query) -> Integers:
    """Return the concatenated answers to the questions of a query."""
    answer = integers(*(_QUESTIONS[each.name](data, **each.arguments) for each in query.questions))
    assert len(answer) == query.length and np.abs(answer).max() < MAGNITUDE_LIMIT
    return answer


class Site:
    """A site's table, under the site's policy. All methods may raise SiteError.

    A site must answer only the queries of its own run of `analyse`. The minimum cell count applies
    to sums over all sites, so that generator enforces it, and this class cannot.
    """

    def __init__(
        self, source: str, request: Request, limits: Limits, place: int, sites: int
    ) -> None:
        """`place` is the site's index among the names that `analyse` receives."""
        self._source, self._request, self._limits = source, request, limits
        self._place, self._sites = place, sites

    def check(self) -> None:
        """Read the table, and raise SiteError if it does not fit the request or the policy."""
        request, data = self._request, self._data
        data.rows({})
        if request.kind == FIT:
            # The number of categories is not known yet, so this is checked again later.
            data.check_parameters(len(request.parsed.terms) + (request.family != COX), {})

    def answer(self, query: Query) -> Integers:
        """Return `query.length` integers, each of a magnitude below MAGNITUDE_LIMIT."""
        self.check()
        return answer_query(self._data, query)

    @cached_property
    def _data(self) -> SiteData:
        request = self._request
        table, rows = self._described() if request.kind == STATS else self._modelled()
        is_held_out = np.zeros(len(table), bool)
        if request.validation:
            # The seed is fixed, so that models of the same rows are validated on the same rows.
            order = np.random.RandomState(self._place).permutation(len(table))
            is_held_out = order < round(request.validation * len(table))
        parts = table.take(~is_held_out), table.take(is_held_out)
        return SiteData(request, self._limits, self._place, self._sites, *parts, rows - len(table))

    def _described(self) -> tuple[Table, int]:
        """Return the rows that have a group, and the number of all rows."""
        by, chosen = self._request.by, [each.column for each in self._request.described]
        table = read_table(self._source, [*filter(None, [by]), *chosen], with_others=not chosen)
        return table.take(table.columns[by].is_present) if by else table, len(table)

    def _modelled(self) -> tuple[Table, int]:
        """Return the variables of the complete rows, and the number of all rows."""
        request = self._request
        whole = read_table(self._source, [each.column for each in request.parsed.variables])
        for name, column in whole.columns.items():
            if not column.is_present.any():
                raise SiteError(f'the column "{name}" is empty')
        table = complete_rows(whole, request)
        for variable in request.parsed.variables:
            content = profile.Content.of(table.columns[variable.name])
            is_declared = variable in planning.categorical_variables(request)
            is_mixed = content is profile.Content.MOSTLY_NUMBERS and not is_declared
            if is_mixed or variable in planning.numeric_variables(request):
                numbers_of(table, variable.name)
        return table, len(whole)
