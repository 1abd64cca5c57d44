"""Fits over several sites equal those of statsmodels, lifelines and scikit-learn on pooled rows."""

import numpy as np
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
from lifelines import KaplanMeierFitter
from lifelines.statistics import multivariate_logrank_test
from sklearn.linear_model import LogisticRegression, Ridge

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from tests.analysis.cohort import UNLIMITED, coefficients, cohort, fitted, write_sites

TERMS = "age * smoker + stage * log(dose)"
POOLED_TERMS = TERMS.replace("log", "np.log")


def assert_equal(result, pooled):
    names = [
        name.replace("[T.", "[").replace("np.", "").replace("Intercept", "(Intercept)")
        for name in pooled.model.exog_names
    ]
    found = coefficients(result)
    assert sorted(found.index) == sorted(names)
    expected = np.column_stack([pooled.params, pooled.bse, pooled.pvalues, pooled.conf_int()])
    columns = ["estimate", "std_error", "p_value", "lower", "upper"]
    np.testing.assert_allclose(found.loc[names, columns], expected, rtol=1e-6, atol=1e-12)
    assert result.fit.statistics["log_likelihood"] == pytest.approx(pooled.llf, rel=1e-9)


def test_linear_regression_drops_incomplete_rows(tmp_path):
    rows = cohort()
    rows.loc[::20, "age"] = None
    result = fitted(rows, tmp_path, f"pressure ~ {TERMS}", "gaussian")
    assert_equal(result, smf.ols(f"pressure ~ {POOLED_TERMS}", rows).fit())
    assert (result.rows_used, result.rows_dropped) == (570, 30)


def test_logistic_regression_with_a_term_for_the_site(tmp_path):
    rows = cohort()
    result = fitted(rows, tmp_path, f"ill ~ {TERMS}", "binomial", site_term=True)
    assert_equal(result, smf.logit(f"ill ~ {POOLED_TERMS} + site", rows).fit(disp=0))


def test_poisson_regression_with_an_offset_and_a_nested_slope(tmp_path):
    rows = cohort()
    result = fitted(rows, tmp_path, "visits ~ stage:age + offset(log(years))", "poisson")
    pooled = smf.glm("visits ~ stage:age", rows, family=sm.families.Poisson(), exposure=rows.years)
    assert_equal(result, pooled.fit(tol=1e-13))


@pytest.mark.parametrize("is_common", [False, True])
def test_cox_regression_with_ties_and_a_site_without_events(tmp_path, is_common):
    rows = cohort()
    rows.loc[rows.site == "west", "died"] = 0
    formula, limits = f"Surv(time, died) ~ {TERMS}", UNLIMITED if is_common else None
    result = fitted(rows, tmp_path, formula, "cox", limits, common_baseline=is_common)
    strata = None if is_common else rows.site.to_numpy()
    model = smf.phreg(f"time ~ {POOLED_TERMS}", rows, status=rows.died, strata=strata, ties="efron")
    assert_equal(result, model.fit())


@pytest.mark.parametrize(
    ("outcome", "family"),
    [
        ("pressure", "gaussian"),
        ("ill", "binomial"),
        ("visits", "poisson"),
        ("Surv(time, died)", "cox"),
    ],
)
def test_the_scale_of_the_columns_does_not_matter(tmp_path, outcome, family):
    rows, formula = cohort(), f"{outcome} ~ age + dose + years"
    expected = coefficients(fitted(rows, tmp_path, formula, family)).loc[["age", "dose", "years"]]
    scaled = rows.assign(age=rows.age * 1e-9, dose=rows.dose * 1e12, years=rows.years + 1e12)
    found = coefficients(fitted(scaled, tmp_path, formula, family)).loc[expected.index]
    for name in ("estimate", "std_error"):
        np.testing.assert_allclose(found[name] * [1e-9, 1e12, 1], expected[name], rtol=1e-7)


def test_rows_in_several_blocks_give_the_same_fit(tmp_path, monkeypatch):
    arguments = cohort(), tmp_path, f"Surv(time, died) ~ {TERMS}", "cox"
    whole = coefficients(fitted(*arguments))
    monkeypatch.setattr("shoal.analysis.models.design._BLOCK_VALUES", 500)
    monkeypatch.setattr("shoal.analysis.models.scaling._KEPT_VALUES", 0)
    np.testing.assert_allclose(coefficients(fitted(*arguments)), whole, rtol=1e-9)


def test_the_ridge_penalty_is_that_of_scikit_learn_on_standardised_columns(tmp_path):
    rows = cohort()
    columns = rows[["age", "dose"]]
    standard = (columns - columns.mean()) / columns.std(ddof=0)
    for outcome, family, model in (
        ("pressure", "gaussian", Ridge(50)),
        ("ill", "binomial", LogisticRegression(alpha=50, tol=1e-12, solver="newton-cholesky")),
    ):
        found = coefficients(fitted(rows, tmp_path, f"{outcome} ~ age + dose", family, ridge=50))
        expected = model.fit(standard, rows[outcome]).coef_.ravel() / columns.std(ddof=0)
        np.testing.assert_allclose(found.estimate[1:], expected, rtol=1e-6)


def test_outcomes_and_references_can_be_named(tmp_path):
    rows = cohort()
    rows = rows.assign(status=rows.died + 1, fate=rows.died.map({1: "Dead", 0: "Living"}))
    first, *others = (
        coefficients(fitted(rows, tmp_path, f"Surv(time, {event}) ~ C(stage, ref='III')", "cox"))
        for event in ("died", "status", "status == 2", "fate == 'Dead'")
    )
    assert [*first.index] == ["stage[I]", "stage[II]"] and all(map(first.equals, others))
    with pytest.raises(AnalysisError, match="say what the event is"):
        fitted(rows, tmp_path, "Surv(time, fate) ~ age", "cox")


@pytest.mark.parametrize(
    ("formula", "family", "options", "message"),
    [
        ("ill ~ age + twice", "binomial", {}, 'collinearity: "twice" .* of "age"'),
        ("ill ~ age + constant", "binomial", {}, 'collinearity: "constant" has the same value'),
        (
            "Surv(time, died) ~ age + beds",
            "cox",
            {"dictionary": {"beds": {"type": "number", "unit": "beds"}}},
            'collinearity: "beds" does not vary',
        ),
        ("ill ~ age + marker", "binomial", {}, 'separation: .*"marker"'),
        ("ill ~ age + sign", "binomial", {}, 'separation: (every|no) row with "sign" = 1 has'),
        ("ill ~ age + sign", "binomial", {"additive": True}, 'separation: .*"sign"'),
        ("ill ~ age + sign", "poisson", {}, None),
        ("healthy ~ age + sign", "poisson", {}, 'separation: (every|no) row with "sign" = 1 has'),
        (
            "Surv(time, healthy) ~ age + sign",
            "cox",
            {},
            'separation: (every|no) row with "sign" = 1 has',
        ),
    ],
)
def test_a_model_without_a_solution_names_the_cause(tmp_path, formula, family, options, message):
    rows = cohort()
    rows = rows.assign(twice=2 * rows.age + 1, constant=0.1, beds=rows.site.map(len) * 100)
    rows = rows.assign(marker=rows.ill * 10 + rows.dose, sign=rows.ill * (rows.index % 9 == 0))
    rows["healthy"] = 1 - rows.ill
    if message:
        with pytest.raises(AnalysisError, match=message):
            fitted(rows, tmp_path, formula, family, **options)
    assert fitted(rows, tmp_path, formula, family, ridge=1.0 if message else 0.0, **options).text()


def test_the_iterations_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.analysis.models.newton.ITERATIONS_MAX", 2)
    with pytest.raises(AnalysisError, match="did not converge in 2 iterations"):
        fitted(cohort(), tmp_path, "ill ~ age", "binomial")


def test_an_exact_fit_is_reported_as_such(tmp_path):
    rows = cohort().assign(twice=lambda each: 2 * each.age + 1)
    result = fitted(rows, tmp_path, "twice ~ age", "gaussian")
    assert [*coefficients(result).estimate] == pytest.approx([1, 2])
    assert "the fit is exact" in result.text()


def test_an_additive_model_finds_a_curved_effect(tmp_path):
    rows = cohort(3000)
    rows["y"] = np.sin(rows.age / 5) + np.random.default_rng(1).normal(0, 0.3, len(rows))
    result = fitted(
        rows, tmp_path, "y ~ age + dose + stage", "gaussian", additive=True, validation=0.2
    )
    assert result.fit.validation.metrics["rmse"] < 0.34
    age, dose = result.fit.effects
    assert np.abs(dose.estimates).max() < 0.05
    assert rows.age.min() < age.knots[0] and age.knots[-1] < rows.age.max()


@pytest.mark.filterwarnings("ignore:Starting with pandas version")
def test_survival_curves_and_the_log_rank_test(tmp_path):
    rows = cohort()
    result = run_in_process(
        Request("survival", "Surv(time, died) ~ stage"), write_sites(rows, tmp_path), UNLIMITED
    )
    frames, test = result.frames(), multivariate_logrank_test(rows.time, rows.stage, rows.died)
    assert [*frames["log_rank"].loc[0, ["chi_squared", "degrees", "p_value"]]] == pytest.approx(
        [test.test_statistic, 2, test.p_value]
    )
    for group, curve in frames["curves"].groupby("group"):
        own = rows[rows.stage == group]
        pooled = KaplanMeierFitter().fit(own.time, own.died)
        expected = pooled.survival_function_.join(pooled.confidence_interval_).loc[curve.time]
        np.testing.assert_allclose(curve[["survival", "lower", "upper"]], expected, rtol=1e-9)
        assert frames["groups"].set_index("group")["median"][group] == pooled.median_survival_time_


def test_a_time_step_hides_the_exact_times(tmp_path):
    request = Request("survival", "Surv(time, died) ~ 1", time_step=30)
    (curve,) = run_in_process(request, write_sites(cohort(), tmp_path)).survival.curves
    assert curve.times[:3] == (30, 60, 90)


def test_a_common_baseline_copes_with_an_outlier(tmp_path):
    rows = cohort()
    rows.loc[0, ["age", "time", "died"]] = 1200, 0.5, 1
    found, expected = (
        coefficients(
            fitted(each, tmp_path, "Surv(time, died) ~ age", "cox", UNLIMITED, common_baseline=True)
        )
        for each in (rows, rows[1:])
    )
    # The first to die has nearly all of the hazard at that time, and so adds no information.
    np.testing.assert_allclose(found, expected, rtol=1e-5)
