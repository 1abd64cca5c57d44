"""Score a fitted model on one table, with the metrics of validation."""

from dataclasses import replace

import numpy as np

from shoal.analysis.chance import Key
from shoal.analysis.concordance import concordant_pairs
from shoal.analysis.errors import AnalysisError
from shoal.analysis.memory import Memory, Release
from shoal.analysis.model import Model
from shoal.analysis.query import drive
from shoal.analysis.reading import select_rows
from shoal.analysis.request import BINOMIAL, Limits, Request
from shoal.analysis.site import answer_query
from shoal.analysis.site_data import HELD_OUT, USED, Rows, SiteData
from shoal.analysis.study import Study
from shoal.analysis.validation import Validation, scored, validate
from shoal.tables.errors import TableError
from shoal.tables.read import read_table


def evaluate_model(request: Request, model: Model, source: str) -> tuple[Validation, int]:
    """Return the metrics and the number of rows that are not scored; raises AnalysisError."""
    # The table belongs to the caller, so nothing is hidden, and it belongs to none of the sites.
    request = replace(request, site_term=False, validation=0.0, weights="", propensity="")
    study, key = Study(request, [source], Limits(1, 1), [0], is_secure=False), Key(b"")
    try:
        table = read_table(source, request.sources, request.entries | model.entries, strict=False)
        whole = Rows(table, np.arange(len(table)), is_strict=False)
        rows, passed = select_rows(whole, request, 0, is_strict=False)
        data = SiteData(
            study, 0, {**rows, HELD_OUT: rows[USED]}, passed, [key], key, Memory(None, Release(""))
        )
        found = drive(validate(study, model), lambda query: answer_query(data, query))
    except TableError as error:
        raise AnalysisError(error.local) from None
    if found is None:
        raise AnalysisError(
            f"{source} has too few rows or events to score; a row needs all columns of the "
            "formula, and categories that the model knows"
        )
    if model.family == BINOMIAL:
        # With the rows at hand, the area needs no bins.
        linear, outcome = scored(data, model)
        concordant, pairs = concordant_pairs(-outcome, outcome == 1, linear)
        found = replace(found, metrics=found.metrics | {"auroc": concordant / pairs})
    return found, len(table) - found.rows
