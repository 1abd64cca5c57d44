"""Summary statistics equal those of the pooled rows, apart from what disclosure control hides."""

import json

import numpy as np
import pytest

from shoal.analysis.cells import category_key
from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Limits, Request
from shoal.analysis.site import Site
from shoal.analysis.suppression import hidden_cells
from tests.analysis.cohort import coefficients, cohort, fitted, write_sites

QUANTILES = {"p5": 0.05, "p25": 0.25, "median": 0.5, "p75": 0.75, "p95": 0.95}


def described(rows, folder, limits=None, record=None, **options):
    return run_in_process(Request("stats", **options), write_sites(rows, folder), limits, record)


def test_the_first_table_takes_five_sums(tmp_path):
    rows, record = cohort(), []
    rows.loc[::20, "dose"] = None
    frames = described(rows, tmp_path, record=record, by="stage").frames()
    assert len(record) == 5
    found = frames["columns"].set_index(["column", "group"])
    for group, own in [("(all)", rows), *rows.groupby("stage")]:
        for name in ("age", "dose", "pressure"):
            values, row = own[name], found.loc[name, group]
            expected = [values.count(), values.isna().sum(), values.mean(), values.std()]
            assert [*row[["count", "missing", "mean", "sd"]]] == pytest.approx(expected, rel=1e-12)
            errors = row[[*QUANTILES]].to_numpy() - values.quantile([*QUANTILES.values()])
            assert errors.abs().max() <= row.quantile_error + 1e-9
            assert row.quantile_error <= (values.std() / 100 if name == "pressure" else 0)
    counts = frames["categories"].set_index(["column", "group", "category"])["count"]
    assert counts["smoker", "II", "1"] == ((rows.stage == "II") & (rows.smoker == 1)).sum()
    for each in frames["histograms"].query("column == 'age'").dropna().itertuples():
        assert each.count == rows.age.between(each.lower, each.upper, inclusive="left").sum() >= 3


@pytest.mark.parametrize("seed", range(4))
def test_quantiles_of_awkward_columns(tmp_path, seed):
    random, rows = np.random.default_rng(seed), cohort(200)[["site"]]
    normal = random.normal(size=200)
    rows = rows.assign(tiny=normal * 1e-12, huge=normal * 1e15, far=1e12 + np.round(normal * 9))
    rows = rows.assign(
        constant=0.1, zeros=np.maximum(normal - 1, 0), tails=random.standard_cauchy(200)
    )
    rows["outlier"] = np.where(rows.index == 0, 999_999, np.round(normal, 1))
    for column in described(rows, tmp_path).summary.columns:
        (found,), values = column.statistics, rows[column.name]
        spread = values.quantile(0.95) - values.quantile(0.05)
        assert found.sd == pytest.approx((values - values[0]).std(), rel=1e-9, abs=0)
        for name, fraction in QUANTILES.items():
            assert abs(found.quantiles[name] - values.quantile(fraction)) <= spread / 50, (
                column.name
            )


def test_extremes_are_released_only_if_the_policy_allows(tmp_path):
    rows = cohort()
    rows.loc[0, "age"] = 117
    assert "117" not in json.dumps(described(rows, tmp_path, columns=("age",)).to_json())
    found = described(rows, tmp_path, Limits(release_extremes=True)).frames()["columns"]
    for name in ("age", "pressure"):
        extremes = found.set_index("column").loc[name, ["min", "max"]]
        assert [*extremes] == pytest.approx([rows[name].min(), rows[name].max()], rel=1e-8)


def test_only_frequent_categories_are_ever_spelled_out(tmp_path):
    rows, record = cohort(), []
    rows["name"] = [f"patient {each}" for each in rows.index]
    rows.loc[rows.groupby("site").head(1).index, "stage"] = "Once at each site"
    rows.loc[[100, 101], "stage"] = "Secret"
    result = described(rows, tmp_path, record=record, columns=("stage", "name"))
    stage, name = result.summary.columns
    assert stage.categories == ("I", "II", "III", "Once at each site", "(other)")
    assert stage.statistics[0].counts[3:] == (None, None) and not name.categories
    questions = [each for query, _ in record for each in query.questions]
    (spelled,) = (each.arguments["keys"] for each in questions if each.name == "spelled_names")
    assert sorted(spelled) == sorted(map(category_key, stage.categories[:-1]))


def test_a_group_with_too_few_values_is_hidden_together_with_another(tmp_path):
    rows = cohort()
    rows.loc[rows[rows.stage == "I"].index[1:], "age"] = None
    (age,) = described(rows, tmp_path, by="stage", columns=("age",)).summary.columns
    assert sum(each.mean is None for each in age.statistics) == 2


def test_no_hidden_count_follows_from_a_total():
    random = np.random.default_rng(0)
    for _ in range(200):
        counts = random.integers(1, 30, random.integers(2, 6, 2))
        hidden = hidden_cells(counts, 5)
        assert hidden[counts < 5].all() and 1 not in [*hidden.sum(0), *hidden.sum(1)]


def test_a_model_has_no_coefficient_for_a_rare_category(tmp_path):
    rows = cohort()
    rows.loc[0, "stage"] = "IV"
    result = fitted(rows, tmp_path, "ill ~ stage", "binomial")
    assert (result.rows_used, result.rows_dropped, len(coefficients(result))) == (599, 1, 3)
    assert "their rows are dropped" in result.warnings[0]
    rows.loc[[1, 2, 3], "stage"], rows.loc[[1, 2, 3], "smoker"] = "V", [0, 1, 1]
    assert "stage[V]" in coefficients(fitted(rows, tmp_path, "age ~ stage", "gaussian")).index
    with pytest.raises(AnalysisError, match='"stage:smoker" has fewer than 3 rows'):
        fitted(rows, tmp_path, "age ~ stage * smoker", "gaussian")


def test_a_site_enforces_its_rows_and_its_parameters_per_row(tmp_path):
    sites = write_sites(cohort(), tmp_path)
    request = Request("fit", "ill ~ age + C(years)", family="binomial")
    with pytest.raises(SiteError, match="min_rows") as caught:
        Site(str(sites["west"]), request, Limits(min_rows=200), 0, 1).check()
    assert not any(map(str.isdigit, caught.value.shared)) and "200" in caught.value.local
    limits = Limits(max_parameters_per_row=0.04)
    Site(str(sites["west"]), request, limits, 0, 1).check()
    with pytest.raises(AnalysisError, match=r"west: .* max_parameters_per_row"):
        run_in_process(request, sites, limits)
