"""Score a fitted model on one table, with the metrics of validation."""

from dataclasses import replace

from shoal.analysis.concordance import concordant_pairs
from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.in_process import drive
from shoal.analysis.model import Model
from shoal.analysis.reading import read_table
from shoal.analysis.request import BINOMIAL, Limits, Request
from shoal.analysis.site import answer_query
from shoal.analysis.site_data import SiteData
from shoal.analysis.study import Study
from shoal.analysis.validation import Scored, Validation, validate
from shoal.analysis.variables import complete_rows, numbers_of


def evaluate_model(request: Request, model: Model, source: str) -> tuple[Validation, int]:
    """Return the metrics and the number of rows that cannot be scored; raises AnalysisError."""
    try:
        whole = read_table(source, [each.column for each in request.parsed.variables])
        table = complete_rows(whole, request)
        model.check(table)
        if not model.design.outcome.levels:
            numbers_of(table, model.design.outcome.variable.name)
    except SiteError as error:
        raise AnalysisError(error.local) from None
    # The table belongs to the caller, so nothing is hidden, and it belongs to none of the sites.
    request, limits = replace(request, site_term=False), Limits(min_rows=1, min_cell_count=1)
    data = SiteData(request, limits, 0, 1, table, table, 0)
    steps = validate(Study(request, [source], limits), model)
    found = drive(steps, lambda query: answer_query(data, query))
    if found is None:
        raise AnalysisError(
            f"{source} has too few rows or events to score; a row needs all columns of the "
            "formula, and categories that the model knows"
        )
    if model.family == BINOMIAL:
        # With the rows at hand, the area needs no bins.
        scored = Scored.of(data, model.to_json())
        concordant, pairs = concordant_pairs(-scored.outcome, scored.outcome == 1, scored.linear)
        found = replace(found, metrics=found.metrics | {"auroc": concordant / pairs})
    return found, len(whole) - found.rows
