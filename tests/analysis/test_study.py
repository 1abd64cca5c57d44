"""Cohorts, derived variables, weights, strata and splines equal their pooled references."""

import numpy as np
import pandas as pd
import patsy
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
from lifelines import CoxPHFitter, KaplanMeierFitter

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.models.splines import natural_spline
from shoal.analysis.request import Request
from tests.analysis.cohort import UNLIMITED, coefficients, cohort, fitted, write_sites

pytestmark = pytest.mark.filterwarnings("ignore:Starting with pandas version", "ignore:cov_type")


def assert_close(result, estimates, errors, rtol=1e-7):
    found = coefficients(result)
    np.testing.assert_allclose(found.estimate, estimates, rtol=rtol)
    np.testing.assert_allclose(found.std_error, errors, rtol=rtol)


def test_a_cohort_is_counted_step_by_step(tmp_path):
    rows = cohort()
    rows.loc[::20, "dose"] = None
    where = ("age >= 50 & stage %in% c('I', 'II')", "age != 200", "complete(dose)", "years < 5")
    result = fitted(rows, tmp_path, "pressure ~ age", "gaussian", where=where)
    steps = [rows, *(rows := rows.query(each) for each in ("age >= 50", "stage != 'III'"))]
    steps += [rows := rows.dropna(), rows.query("years < 5")]
    assert [each.remaining for each in result.flow] == [*map(len, steps)]
    assert result.flow[3].condition == "age != 200 & complete(dose)"
    pooled = smf.ols("pressure ~ age", steps[-1]).fit()
    assert_close(result, pooled.params, pooled.bse)


@pytest.mark.parametrize(
    ("column", "code", "is_ordinary"),
    [
        ("age", 61, True),
        ("age", 999, False),
        ("visits", -1, False),
        ("born", "1950-03-04", True),
        ("born", "04.03.1950", True),
        ("born", "1900-01-01", False),
        ("born", "unknown", False),
    ],
)
def test_a_job_cannot_call_an_ordinary_value_missing(tmp_path, column, code, is_ordinary):
    rows = cohort()
    rows["born"] = pd.Timestamp("2010-01-01") - pd.to_timedelta(365 * rows.age, "D")
    entry = {"type": "date" if column == "born" else "number", "missing": [code]}
    request = Request("stats", columns=(column,), by="ill", dictionary={column: entry})
    sites = write_sites(rows, tmp_path)
    if is_ordinary:
        with pytest.raises(AnalysisError, match="among its ordinary values"):
            run_in_process(request, sites)
    else:
        assert run_in_process(request, sites).summary.columns[0].statistics[0].count == len(rows)


def test_derived_variables_are_computed_at_each_site(tmp_path):
    rows = cohort()
    start = pd.Timestamp("2019-12-20") + pd.to_timedelta(rows.index % 400, unit="D")
    rows = rows.assign(start=start, end=start + pd.to_timedelta(rows.time, unit="D"))
    derive = (
        "days = end - start",
        "load = log(dose + 1) * pressure / age^2",
        "late = merge(stage, 'early' = c('I', 'II'))",
        "band = cut(age, c(55, 65))",
    )
    formula = "Surv(days, died) ~ load + late + band"
    where = ("start >= '2020-01-15'",)
    result = fitted(rows, tmp_path, formula, "cox", derive=derive, where=where)
    rows = rows[rows.start >= "2020-01-15"]
    terms = "I(np.log(dose + 1) * pressure / age**2) + I(1 * (stage == 'III'))"
    terms += " + I(1 * (age >= 55) * (age < 65)) + I(1 * (age >= 65))"
    options = {"status": rows.died, "strata": rows.site.to_numpy(), "ties": "efron"}
    pooled = smf.phreg(f"time ~ {terms}", rows, **options).fit()
    assert_close(result, pooled.params, pooled.bse)
    assert [*coefficients(result).index][1:] == ["late[III]", "band[55 to <65]", "band[>=65]"]


def test_times_that_differ_only_by_rounding_are_tied(tmp_path):
    rows = cohort().assign(before=lambda it: it.age + it.dose)
    rows["after"] = rows.before + rows.time / 10
    found, expected = (
        coefficients(fitted(rows, tmp_path, f"Surv({each}, died) ~ smoker", "cox"))
        for each in ("after - before", "time")
    )
    np.testing.assert_allclose(found.estimate, expected.estimate, rtol=1e-9)


@pytest.mark.parametrize("terms", ["treated + treated:smoker", "treated / smoker"])
def test_yes_and_no_are_a_factor_in_a_nested_term(tmp_path, terms):
    rows = cohort().assign(treated=lambda it: np.where(it.years > 2, "yes", "no"))
    pooled = smf.logit(f"ill ~ {terms}", rows).fit(disp=0)
    assert_close(fitted(rows, tmp_path, f"ill ~ {terms}", "binomial"), pooled.params, pooled.bse)


def test_a_natural_spline_spans_the_same_curves_as_patsy(tmp_path):
    rows = cohort()
    model = fitted(rows, tmp_path, "pressure ~ ns(age, df=4) + smoker", "gaussian").fit.model
    low, *inner, high = knots = model.design.terms[0][0].knots
    assert knots == pytest.approx(rows.age.quantile([0.05, 0.25, 0.5, 0.75, 0.95]), abs=2)
    basis = patsy.cr(rows.age, knots=inner, lower_bound=low, upper_bound=high)
    pooled = sm.OLS(rows.pressure, np.column_stack([basis, rows.smoker])).fit()
    np.testing.assert_allclose(model.predict(rows), pooled.fittedvalues, rtol=1e-9)


def test_the_basis_of_a_natural_spline_is_that_of_r():
    # splines::ns(c(0, 3, 12), knots = c(2, 5), Boundary.knots = c(1, 10))
    expected = [
        [0.1831448589, -0.4761766332, 0.2930317743],
        [-0.0497611484, 0.5904900971, -0.3601733931],
        [-0.6434108527, 0.4728682171, 1.1705426357],
    ]
    found = natural_spline(np.array([0.0, 3, 12]), (1, 2, 5, 10))
    np.testing.assert_allclose(found, expected, atol=1e-9)


@pytest.mark.parametrize("site_term", [False, True])
@pytest.mark.parametrize(
    ("outcome", "family"), [("pressure", "Gaussian"), ("ill", "Binomial"), ("visits", "Poisson")]
)
def test_weights_get_the_sandwich_estimator(tmp_path, outcome, family, site_term):
    rows, formula = cohort(), f"{outcome} ~ age + smoker"
    result = fitted(rows, tmp_path, formula, family.lower(), weights="dose", site_term=site_term)
    model = smf.glm(
        formula + " + site" * site_term,
        rows,
        family=getattr(sm.families, family)(),
        var_weights=rows.dose,
    )
    pooled = model.fit(cov_type="HC0", tol=1e-13)
    order = ["Intercept", "age", "smoker", *[it for it in pooled.params.index if "site" in it]]
    assert_close(result, pooled.params[order], pooled.bse[order])


def test_a_propensity_model_weights_a_cox_model(tmp_path):
    rows = cohort()
    rows = rows.assign(time=rows.time + rows.index / 1000, treated=rows.ill)
    formula, propensity = "Surv(time, died) ~ treated", "treated ~ age + stage"
    result = fitted(rows, tmp_path, formula, "cox", propensity=propensity)
    chance = smf.logit(propensity, rows).fit(disp=0).predict(rows)
    rows["weight"] = 1 / np.where(rows.treated, chance, 1 - chance)
    pooled = CoxPHFitter().fit(
        rows[["time", "died", "treated", "weight", "site"]],
        "time",
        "died",
        weights_col="weight",
        strata="site",
        robust=True,
        fit_options={"precision": 1e-12, "r_precision": 1e-16},
    )
    assert_close(result, pooled.params_, pooled.standard_errors_, rtol=1e-6)


def test_robust_errors_are_clustered_by_person(tmp_path):
    rows = (
        cohort()
        .sort_values("site")
        .assign(patient=lambda it: it.site + (np.arange(600) // 3).astype(str))
    )
    sites = {name: f"{path}?record=patient" for name, path in write_sites(rows, tmp_path).items()}
    plain, robust = (
        run_in_process(Request("fit", "ill ~ age", family="binomial", robust=each), sites)
        for each in (False, True)
    )
    options = {"groups": rows.patient.factorize()[0], "use_correction": False}
    pooled = smf.logit("ill ~ age", rows).fit(disp=0, cov_type="cluster", cov_kwds=options)
    assert_close(robust, pooled.params, pooled.bse)
    assert "--robust" in plain.warnings[0] and not robust.warnings


def test_strata_the_test_of_proportional_hazards_and_absolute_risks(tmp_path):
    rows = cohort(300).assign(time=lambda it: it.time + it.index / 1000)
    formula = "Surv(time, died) ~ age + dose + strata(smoker)"
    result = fitted(rows, tmp_path, formula, "cox", horizons=(10.0, 30.0))
    strata, columns = (rows.site + rows.smoker.astype(str)).to_numpy(), rows[["age", "dose"]]
    pooled = sm.PHReg(rows.time, columns, rows.died, strata=strata).fit()
    assert_close(result, pooled.params, pooled.bse)
    # The score test and Breslow's estimator, straight from their definitions.
    x, time = columns.to_numpy(), rows.time.to_numpy()
    hazards, score, information = np.exp(x @ pooled.params), np.zeros(4), np.zeros((4, 4))
    baselines = dict.fromkeys(strata, 0.0)
    for row in np.flatnonzero(rows.died):
        shares = hazards * (strata == strata[row]) * (time >= time[row])
        baselines[strata[row]] += (time[row] <= 30) / shares.sum()
        shares, both = shares / shares.sum(), np.hstack([x, x * time[row]])
        score += both[row] - shares @ both
        information += (both - shares @ both).T * shares @ (both - shares @ both)
    for test, kept in zip(result.fit.proportionality, ([2], [3], [2, 3]), strict=True):
        own = [0, 1, *kept]
        statistic = score[own] @ np.linalg.solve(information[np.ix_(own, own)], score[own])
        assert (test.chi_squared, test.degrees) == (pytest.approx(statistic, rel=1e-6), len(kept))
    mean = pd.Series(strata).map(baselines).groupby(rows.smoker).transform("mean")
    risks = result.fit.model.predict(rows, horizon=30)
    np.testing.assert_allclose(risks, 1 - np.exp(-mean * hazards), rtol=1e-6)


@pytest.mark.parametrize(("terms", "limits"), [("", None), ("+ strata(smoker)", UNLIMITED)])
def test_the_stratified_log_rank_test_is_exact(tmp_path, terms, limits):
    rows = cohort()
    request = Request("survival", f"Surv(time, died) ~ stage {terms}")
    found = run_in_process(request, write_sites(rows, tmp_path), limits).survival
    strata = rows.site + (rows.smoker * bool(terms)).astype(str)
    expected = sm.duration.survdiff(rows.time, rows.died, rows.stage, strata=strata)[0]
    assert found.log_rank == pytest.approx(expected, rel=1e-9) and found.strata[0] == "site"


@pytest.mark.parametrize("seed", range(3))
def test_stepped_curves_follow_the_exact_ones(tmp_path, seed):
    rows = cohort(1000, seed).assign(died=lambda it: it.died * (it.time < 90))
    rows = rows.assign(time=rows.time.clip(upper=90), died=rows.died * (rows.stage != "I"))
    request = Request("survival", "Surv(time, died) ~ stage")
    for curve in run_in_process(request, write_sites(rows, tmp_path)).survival.curves:
        own = rows[rows.stage == curve.group]
        exact = KaplanMeierFitter().fit(own.time, own.died).survival_function_at_times(curve.times)
        # The last step has the least certain number at risk.
        errors = np.abs(curve.survival - exact.to_numpy())
        assert errors[:-1].max(initial=0) < 0.02 and errors.max(initial=0) < 0.06
        assert (curve.rows, curve.events, curve.at_risk[0]) == (len(own), own.died.sum(), len(own))
        assert curve.group == "III" or (curve.is_complete and curve.end == pytest.approx(90, abs=1))
        assert len(curve.times) <= curve.events / 5


def test_a_stepped_common_baseline_is_close_to_the_exact_one(tmp_path):
    stepped, exact = (
        coefficients(
            fitted(
                cohort(),
                tmp_path,
                "Surv(time, died) ~ age + smoker",
                "cox",
                each,
                common_baseline=True,
            )
        )
        for each in (None, UNLIMITED)
    )
    assert ((stepped.estimate - exact.estimate).abs() < exact.std_error / 3).all()


# With the cohort's own seed, the sites have ratios in separate ranges.
@pytest.mark.parametrize("seed", [0, 1])
def test_the_area_under_the_curve_survives_a_heavy_tail(tmp_path, seed):
    random = np.random.default_rng(seed)
    rows = cohort(3000).assign(ratio=random.random(3000).round(3))
    rows["y"] = 1 * (random.random(3000) < 1 / (1 + np.exp(3 - 5 * rows.ratio)))
    rows.loc[::50, ["ratio", "y"]] = 9999, 1
    found = fitted(rows, tmp_path, "y ~ ratio", "binomial", validation=0.4).fit.validation
    ranks = rows.ratio.rank(pct=True).groupby(rows.y).mean()
    assert found.metrics["auroc"] == pytest.approx(0.5 + ranks[1] - ranks[0], abs=0.03)
    assert len(found.calibration) >= 4


def test_a_separation_names_the_reference_that_causes_it(tmp_path):
    rows = cohort()
    rows.loc[rows.groupby("site").head(6).index, ["stage", "ill"]] = "H", 0
    with pytest.raises(AnalysisError, match='no row with "stage" = H has the event'):
        fitted(rows, tmp_path, "ill ~ stage + age", "binomial")


def test_the_time_cannot_be_a_predictor_of_itself(tmp_path):
    with pytest.raises(AnalysisError, match='predicts "time" from itself'):
        fitted(cohort(), tmp_path, "Surv(time, died) ~ smoker + smoker:log(time)", "cox")
