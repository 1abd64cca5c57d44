"""What a member asks the sites to compute, and the limits that a site puts on it.

The daemon imports this file, so it loads nothing outside Shoal and the standard library.
"""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Self

from shoal.analysis.errors import AnalysisError
from shoal.analysis.formula import CATEGORICAL, Formula, Variable, parse_formula
from shoal.analysis.json_form import JsonForm

STATS, FIT, SURVIVAL = "stats", "fit", "survival"
GAUSSIAN, BINOMIAL, POISSON, COX = "gaussian", "binomial", "poisson", "cox"
MODELS = {
    GAUSSIAN: "linear regression",
    BINOMIAL: "logistic regression",
    POISSON: "Poisson regression",
    COX: "Cox regression",
}
COLUMNS_MAX = 200
NAME_CHARACTERS_MAX = 200
RIDGE_MAX = 1e12
VALIDATION_MAX = 0.5
_OPTIONS = {
    STATS: ("by", "columns"),
    FIT: (
        "formula",
        "family",
        "ridge",
        "site_term",
        "common_baseline",
        "additive",
        "validation",
        "time_step",
    ),
    SURVIVAL: ("formula", "time_step"),
}


@dataclass(frozen=True)
class Request(JsonForm):
    """One analysis. Creating it raises AnalysisError unless it is valid."""

    kind: str
    formula: str = ""
    # The column whose categories are described separately.
    by: str = ""
    # The columns to describe, by default all. "C(NAME)" counts a column's numbers as categories.
    columns: tuple[str, ...] = ()
    family: str = ""
    # The weight of the penalty on the squared coefficients of standardised columns.
    ridge: float = 0.0
    site_term: bool = False
    common_baseline: bool = False
    additive: bool = False
    # The fraction of each site's rows that is held out.
    validation: float = 0.0
    # If positive, survival times are rounded up to multiples of it.
    time_step: float = 0.0

    def __post_init__(self) -> None:
        if self.kind not in _OPTIONS:
            raise AnalysisError(f"the kind of analysis must be one of {', '.join(_OPTIONS)}")
        for field in fields(self)[1:]:
            if getattr(self, field.name) and field.name not in _OPTIONS[self.kind]:
                raise AnalysisError(f'"{field.name}" does not apply to the analysis "{self.kind}"')
        if self.kind == STATS:
            self._check_columns()
        else:
            self._check_model()

    @cached_property
    def parsed(self) -> Formula:
        """The formula of a fit or of survival curves."""
        return parse_formula(self.formula)

    @property
    def described(self) -> list[Variable]:
        """The entries of `columns` as variables."""
        calls = ((name, re.fullmatch(r"C\((.+)\)", name)) for name in self.columns)
        return [Variable(call[1], CATEGORICAL) if call else Variable(name) for name, call in calls]

    @property
    def grouping(self) -> str:
        """The name of what divides summary statistics or survival curves into groups, or ""."""
        variables = self.parsed.predictors if self.kind == SURVIVAL else []
        return variables[0].name if variables else self.by

    def describe(self) -> str:
        """Return one line that says what is computed."""
        if self.kind == STATS:
            by = f" by {self.by}" if self.by else ""
            return f"summary statistics of {', '.join(self.columns) or 'all columns'}{by}"
        options = {
            "stratified by site": self.family == COX and not self.common_baseline,
            "common baseline hazard": self.common_baseline,
            "additive": self.additive,
            "with a term for the site": self.site_term,
            f"ridge {self.ridge:g}": self.ridge,
            f"times rounded up to multiples of {self.time_step:g}": self.time_step,
            f"{100 * self.validation:g}% of the rows held out": self.validation,
        }
        chosen = ", ".join(text for text, is_set in options.items() if is_set)
        model = MODELS.get(self.family, "Kaplan-Meier curves")
        return f"{model}: {self.formula}" + (f" ({chosen})" if chosen else "")

    def disclosures(self) -> list[str]:
        """Return what the members, and anyone who obtains the recorded sums, can learn."""
        rounded = (
            f"rounded up to multiples of {self.time_step:g}" if self.time_step else "not rounded"
        )
        applies = {
            "Each site reveals the names of all its columns.": (
                self.kind == STATS and not self.columns
            ),
            "The sums over all sites reveal the numbers of rows and missing values, and the count "
            "of each category. Counts below the minimum cell count are hidden in the result, but "
            "not in the sums.": True,
            "The name of a category is sent only if all sites together have at least the minimum "
            "cell count. Rarer categories enter the sums as hashes, against which a guessed name "
            "can be tested.": True,
            "Each site reveals whether a column holds numbers or text, whether its scale or its "
            "categories differ from those of the other sites, and whether it lacks a value that "
            "the formula names.": True,
            "The sums reveal the means, variances and histograms of numeric columns, with narrow "
            "bins around quantiles. A bin may hold a single row.": (
                self.kind == STATS or self.additive
            ),
            "The sums reveal the means and the weighted cross-products of the model's columns, "
            "once for each iteration.": self.kind == FIT,
            "The term for the site reveals each site's own number of rows and the totals of its "
            "columns and its outcome, even with secure aggregation.": self.site_term,
            f"The sums reveal all event times, {rounded}, and the number of events at each, which "
            "is often one.": self.kind == SURVIVAL or self.common_baseline,
            "The curves reveal the event times and the number at risk in each group, whatever "
            "the minimum cell count is.": self.kind == SURVIVAL,
            "The common baseline hazard needs sums over the rows at risk at each event time. The "
            "difference between two of them can reveal one person's values in all columns of the "
            "model, even with secure aggregation.": self.common_baseline,
            "Validation reveals a histogram of the held-out rows' predictions, for a binary "
            "outcome by class. A bin may hold a single row.": self.validation,
            "Two analyses of nearly the same rows reveal the rows in which they differ.": True,
        }
        return [sentence for sentence, is_true in applies.items() if is_true]

    def _check_columns(self) -> None:
        if len(self.columns) > COLUMNS_MAX:
            raise AnalysisError(f"at most {COLUMNS_MAX} columns can be described at once")
        for name in (*self.columns, *filter(None, [self.by])):
            if not (name.strip() and name.isprintable() and len(name) <= NAME_CHARACTERS_MAX):
                raise AnalysisError(
                    f"a column name must have 1 to {NAME_CHARACTERS_MAX} printable characters"
                )

    def _check_model(self) -> None:
        formula, is_cox = self.parsed, self.family == COX
        has_time = is_cox or self.kind == SURVIVAL
        faults = {
            f"the family must be one of {', '.join(MODELS)}": (
                self.kind == FIT and self.family not in MODELS
            ),
            'this analysis needs a formula such as "Surv(time, event) ~ group"': (
                has_time and not formula.time
            ),
            "Surv(...) needs the family cox": formula.time and not has_time,
            "a Cox model needs at least one term": is_cox and not formula.terms,
            'survival curves take one column of groups, or "~ 1" for a single curve': (
                self.kind == SURVIVAL and len(formula.predictors) > 1
            ),
            "an offset needs the family poisson": formula.offset and self.family != POISSON,
            "a common baseline hazard needs the family cox": self.common_baseline and not is_cox,
            "a Cox model that is stratified by site cannot also have a term for the site": (
                is_cox and self.site_term and not self.common_baseline
            ),
            f"the ridge penalty must be between 0 and {RIDGE_MAX:g}": (
                not 0 <= self.ridge <= RIDGE_MAX
            ),
            f"the validation fraction must be between 0 and {VALIDATION_MAX}": (
                not 0 <= self.validation <= VALIDATION_MAX
            ),
            "the time step must be between 1e-12 and 1e12, and needs Surv(...)": (
                self.time_step and not (has_time and 1e-12 <= self.time_step <= 1e12)
            ),
        }
        for message, is_true in faults.items():
            if is_true:
                raise AnalysisError(message)


@dataclass(frozen=True)
class Limits(JsonForm):
    """A site's disclosure control."""

    # The fewest usable rows with which the site takes part.
    min_rows: int = 5
    # Counts over all sites below this are hidden, and categories that are this rare have no name.
    min_cell_count: int = 3
    # The most parameters that a model may have for each of the site's usable rows.
    max_parameters_per_row: float = 0.33
    # Whether a column's minimum and maximum may be released.
    release_extremes: bool = False

    def __post_init__(self) -> None:
        if not all(1 <= each <= 10**9 for each in (self.min_rows, self.min_cell_count)):
            raise AnalysisError("min_rows and min_cell_count must be between 1 and 1,000,000,000")
        if not 0 < self.max_parameters_per_row < math.inf:
            raise AnalysisError("max_parameters_per_row must be a positive number")

    @classmethod
    def strictest(cls, limits: Iterable[Self]) -> Self:
        """Return the limits that satisfy all of these, of which there must be at least one."""
        given = [*limits]
        return cls(
            max(each.min_rows for each in given),
            max(each.min_cell_count for each in given),
            min(each.max_parameters_per_row for each in given),
            all(each.release_extremes for each in given),
        )
