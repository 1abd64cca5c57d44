"""A result says what it means, in its tables and in its text."""

import json
import math
from itertools import combinations, product

import numpy as np
import pytest

from shoal.analysis.in_process import run_in_process
from shoal.analysis.models.splines import natural_spline
from shoal.analysis.request import Limits, Request
from shoal.analysis.result import Result
from shoal.analysis.summaries.numeric_summary import Statistics
from shoal.analysis.summaries.summary import ColumnSummary, Summary
from shoal.analysis.summaries.survival import Curve, Survival
from tests.analysis.cohort import cohort, fitted, write_sites


def described(*columns, groups=("a", "b")):
    summary = Summary(columns, groups, (100,) * len(groups))
    return Result(Request("stats", by="g"), ("east",), Limits(), 200, 0, summary=summary)


def counted(name, *groups):
    statistics = [Statistics(100, counts=each) for each in (groups[0], *groups)]
    return ColumnSummary(name, tuple(statistics), tuple("xyz"[: len(groups[0])]))


def test_standardised_differences_average_the_pairs_of_groups(tmp_path):
    rows = cohort()
    rows.loc[:29, "stage"] = None
    request = Request("stats", columns=("age", "smoker"), by="stage")
    result = run_in_process(request, write_sites(rows, tmp_path))
    found = result.frames()["differences"].set_index("column").smd
    for name, ddof in (("age", 1), ("smoker", 0)):
        pairs = combinations((each for _, each in rows.groupby("stage")[name]), 2)
        expected = np.mean(
            [
                abs(a.mean() - b.mean()) / math.sqrt((a.var(ddof=ddof) + b.var(ddof=ddof)) / 2)
                for a, b in pairs
            ]
        )
        assert found[name] == pytest.approx(expected) and f"{expected:.3f}" in result.text()


def test_a_difference_of_categories_is_hidden_with_any_of_its_cells():
    result = described(
        counted("three", (50, 30, 20), (30, 30, 40)),
        counted("unused", (0, 20, 80), (0, 40, 60)),
        counted("same", (100, 0), (100, 0)),
        counted("apart", (100, 0), (0, 100)),
        counted("rare", (50, 30, 20), (95, None, None)),
    )
    tables = result.tables()
    assert [(each["smd"], each["hidden"]) for each in tables["differences"]] == [
        # The covariance is [[0.21, -0.09], [-0.09, 0.2]], and the shares differ by [0, 0.2].
        (pytest.approx(0.2 * math.sqrt(0.21 / (0.21 * 0.2 - 0.09**2))), []),
        (pytest.approx(0.2 / math.sqrt(0.2)), []),
        (0, []),
        (None, []),
        (None, ["smd"]),
    ]
    assert [each["hidden"] for each in tables["categories"][-2:]] == [["count", "percent"]] * 2
    assert "* is hidden" in result.text()


def test_a_group_without_values_hides_nothing():
    shown, empty = Statistics(100, 0, 1.0, 2.0), Statistics(0, 100)
    result = described(ColumnSummary("x", (shown, shown, empty), is_numeric=True, unit="kg"))
    assert not any(each.get("hidden") for rows in result.tables().values() for each in rows)
    assert "x (kg)" in result.text() and "*" not in result.text()


def test_a_median_is_interpolated_or_not_reached_or_hidden():
    steps = ((0.0, 10.0), (9.0, 20.0))
    curves = (
        Curve("falls", 900, 700, *steps, (0.6, 0.2), (1e-4, 1e-3), 30, True, (900, 540)),
        Curve("stays", 900, 90, *steps, (0.95, 0.9), (1e-4, 2e-4), 30, True, (900, 800)),
        Curve("cut", 10, None, at_risk=(10, None)),
    )
    survival = Survival(curves, 3.0, "died = 1", (0.0, 10.0))
    request = Request("survival", "Surv(time, died) ~ g")
    result = Result(request, ("east",), Limits(), 1810, 0, survival=survival)
    tables, text = result.tables(), result.text()
    assert [each["median"] for each in tables["groups"]] == [pytest.approx(12.5), None, None]
    hidden = ["events", "median", "median_lower", "median_upper"]
    assert [each["hidden"] for each in tables["groups"]] == [[], [], hidden]
    assert tables["at_risk"][-1] == {
        "group": "cut",
        "time": 10,
        "at_risk": None,
        "hidden": ["at_risk"],
    }
    falls, stays, cut = (each.split()[3:] for each in text.splitlines()[4:7])
    assert (falls[0], stays, cut) == ("~12.5", ["not", "reached", "by", "10"], ["*", "*"])
    assert "(not stratified, approximate)" in text and "The event is died = 1." in text


def test_a_stratified_test_is_exact_although_the_curves_are_not(tmp_path):
    request = Request("survival", "Surv(time, died) ~ smoker + strata(stage)")
    result = run_in_process(request, write_sites(cohort(), tmp_path))
    (test,) = result.tables()["log_rank"]
    assert test["strata"] == ["site", "stage"] and test["is_exact"]
    assert "Log-rank test (stratified by site, stage):" in result.text()


def test_a_weighted_fit_names_its_cohort_variables_and_levels(tmp_path):
    rows = cohort()
    rows.loc[:19, "dose"] = None
    result = fitted(
        rows,
        tmp_path,
        "ill ~ smoker + decades",
        "binomial",
        propensity="smoker ~ dose + stage",
        derive=("decades = age / 10",),
        where=("age >= 50",),
        dictionary={"age": {"type": "number", "unit": "years"}},
    )
    tables, text = json.loads(json.dumps(result.tables(), allow_nan=False)), result.text()
    kept = rows[rows.age >= 50]
    assert [(each["condition"], each["remaining"]) for each in tables["flow"]] == [
        ("(all)", 600),
        ("age >= 50", len(kept)),
        ("no missing value", kept.dose.count()),
    ]
    assert [tuple(each.values()) for each in tables["levels"]] == [
        ("outcome", "ill", "event", "1"),
        ("outcome", "smoker", "reference", "0"),
        ("propensity", "smoker", "event", "1"),
        ("propensity", "stage", "reference", "I"),
    ]
    assert [each["term"] for each in tables["propensity"]][1:] == [
        "dose",
        "stage[II]",
        "stage[III]",
    ]
    assert tables["statistics"][0]["is_robust"] and "robust std. error" in text
    for line in ("The event is ill = 1.", "Derived: decades = age / 10.", "Units: age in years."):
        assert line in text


@pytest.mark.parametrize("is_crossing", [False, True])
def test_a_cox_model_shows_its_knots_and_risks_and_warns_of_crossing_hazards(tmp_path, is_crossing):
    rows = cohort()
    if is_crossing:
        rows["time"] = rows.time.where(rows.smoker == 0, 20 + rows.time // 4)
    formula = (
        "Surv(time, died) ~ smoker + ns(age, knots=60, Boundary.knots=c(45, 75)) + strata(stage)"
    )
    result = fitted(rows, tmp_path, formula, "cox", horizons=(25.0,))
    frames = result.frames()
    assert [*frames["knots"].knot] == [45, 60, 75]
    assert "Knots of ns(age): 60, with the boundary 45 to 75." in result.text()
    assert [*frames["proportional_hazards"].degrees] == [1, 2, 3]
    assert ('not proportional for "smoker"' in result.text()) == is_crossing
    risks, fit = frames["baseline_risks"], result.fit
    (basis,) = natural_spline(np.array([70.0]), (45.0, 60.0, 75.0))
    terms = frames["coefficients"].estimate @ np.append(1, basis)
    rows = [{"smoker": 1, "age": 70, "stage": each} for each in ("I", "II", "III")]
    expected = 1 - (1 - risks.risk) ** np.exp(terms - risks.sum_of_terms)
    assert fit.model.predict(rows) == pytest.approx(expected.to_numpy())


def test_the_coefficients_of_a_spline_are_those_of_r_whatever_its_knots():
    # ns(60, knots=c(70, 79), Boundary.knots=c(53, 88)), which a shift or a unit does not change.
    for shift, unit in product(range(10), (1, 0.1, 7)):
        value, *knots = (unit * (each + shift) for each in (60, 53, 70, 79, 88))
        (found,) = natural_spline(np.array([value], float), tuple(knots))
        assert found == pytest.approx([-0.09079687, 0.3389064, -0.2259376], abs=1e-7)
