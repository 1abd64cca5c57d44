"""A fitted model predicts the same in Python, over HTTP and in ONNX, and its metrics are right."""

import json

import numpy as np
import onnx
import onnxruntime
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from lifelines.utils import concordance_index
from sklearn import metrics
from starlette.testclient import TestClient

import shoal
from shoal.analysis.concordance import concordant_pairs
from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from shoal.analysis.stored import read_fit
from shoal.cli.main import main
from shoal.export.onnx_model import write_onnx
from shoal.serving.serve_table import make_app
from tests.analysis.cohort import cohort, fitted, write_sites

FORMULA = "ill ~ age * smoker + stage"


def stored(result, folder):
    (folder / "result.json").write_text(json.dumps(result.to_json()))
    return folder


def exported(model, rows, folder):
    """Return the outputs of the ONNX file for a data frame."""
    inputs = {}
    for name, kind in write_onnx(model, "", folder / "model.onnx").items():
        values = rows[name]
        if model.entries[name].kind == "date":
            values = (pd.to_datetime(values) - pd.Timestamp(0)).dt.days
        elif kind == "string":
            values = values.fillna("")
        elif values.dtype.kind not in "fiu":
            values = values.map({"yes": 1, "Y": 1, "no": 0})
        inputs[name] = values.to_numpy(object if kind == "string" else float)
    onnx.checker.check_model(folder / "model.onnx", full_check=True)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(folder / "model.onnx", options).run(None, inputs)


@pytest.fixture
def job(tmp_path):
    return stored(fitted(cohort(), tmp_path, FORMULA, "binomial"), tmp_path)


def test_a_loaded_model_predicts_as_statsmodels_does(job):
    new = cohort(50, seed=1)
    expected = smf.logit(FORMULA, cohort()).fit(disp=0).predict(new)
    new.to_csv(job / "new.csv", index=False)
    for rows in (new, new.to_dict("records"), job / "new.csv"):
        np.testing.assert_allclose(shoal.load(job).predict(rows), expected, rtol=1e-8)
    model, row = shoal.load(job / "result.json"), {"AGE": "61,5", "smoker": "yes", "stage": "II"}
    found = model.predict([row, row | {"stage": "IX"}, row | {"AGE": None}])
    assert np.isnan(found).tolist() == [False, True, True]
    with pytest.raises(AnalysisError, match='"age" has text'):
        model.predict([row | {"AGE": "old"}])


def test_a_site_term_predicts_for_a_named_or_the_average_site(tmp_path):
    rows = cohort()
    model = fitted(rows, tmp_path, "pressure ~ age", "gaussian", site_term=True).fit.model
    west = rows[rows.site == "west"]
    assert model.predict(west, site="west").mean() == pytest.approx(west.pressure.mean())
    assert model.predict(rows).mean() == pytest.approx(rows.pressure.mean())


def test_evaluate_prints_the_metrics_of_scikit_learn(job, capsys):
    new = cohort(seed=1)
    new.assign(age=new.age.where(new.index > 0)).to_csv(job / "new.csv", index=False)
    assert main(["evaluate", str(job), "--data", str(job / "new.csv"), "--json"]) == 0
    found, pair = (
        json.loads(capsys.readouterr().out),
        (new.ill[1:], shoal.load(job).predict(new[1:])),
    )
    expected = (
        metrics.roc_auc_score(*pair),
        metrics.brier_score_loss(*pair),
        metrics.log_loss(*pair),
    )
    assert [*found["metrics"].values()] == pytest.approx(expected, rel=1e-9)
    assert (found["rows"], found["rows_skipped"]) == (599, 1)
    assert main(["evaluate", str(job), "--data", str(job / "new.csv")]) == 0
    assert "AUROC" in capsys.readouterr().out


@pytest.mark.parametrize(("outcome", "family"), [("ill", "binomial"), ("pressure", "gaussian")])
def test_validation_covers_the_held_out_rows_of_all_sites(tmp_path, outcome, family):
    rows = cohort(2000)
    result = fitted(rows, tmp_path, f"{outcome} ~ age + dose", family, validation=0.25)
    held_out = []
    for place, (_, own) in enumerate(rows.groupby("site")):
        order = np.random.RandomState(place).permutation(len(own))
        held_out += [*own.index[order < round(len(own) / 4)]]
    found, pair = (
        result.fit.validation,
        (rows[outcome][held_out], result.fit.model.predict(rows)[held_out]),
    )
    assert (found.rows, result.rows_used, result.rows_dropped) == (
        len(held_out),
        2000 - found.rows,
        0,
    )
    if family == "binomial":
        assert found.metrics["auroc"] == pytest.approx(metrics.roc_auc_score(*pair), abs=1e-3)
    else:
        assert found.metrics["rmse"] == pytest.approx(metrics.root_mean_squared_error(*pair))
    assert sum(each.rows * each.observed for each in found.calibration) == pytest.approx(
        pair[0].sum()
    )


@pytest.mark.parametrize("rows", [9, 64, 301])
def test_concordance_is_that_of_lifelines(rows):
    times, risks, events = np.random.default_rng(rows).integers(0, [[9], [7], [2]], (3, rows))
    concordant, pairs = concordant_pairs(times, events == 1, risks)
    assert concordant / pairs == pytest.approx(concordance_index(times, -risks, events))


def test_the_server_answers_for_one_row_or_many(job):
    model = read_fit(job)[1].model
    client = TestClient(make_app(model, key="", hosts=(), requests_max=1))
    row = {"age": 61, "smoker": True, "stage": "II"}
    expected = {"probability": model.predict([row])[0]}
    assert client.post("/predict", json={"inputs": row}).json() == expected
    many = client.post("/predict", json={"inputs": [row, row | {"age": None}]})
    assert many.json() == [expected, {"probability": None}]
    assert client.get("/").json()["columns"] == ["age", "smoker", "stage"]
    for inputs in (
        None,
        [1],
        {"age": 1},
        row | {"age": "old"},
        row | {"age": [1]},
        row | {"age": "1 2"},
    ):
        assert client.post("/predict", json={"inputs": inputs}).status_code == 400
    assert client.post("/predict", json={"inputs": row}, headers={"origin": "x"}).status_code == 403


@pytest.mark.parametrize(
    ("formula", "family", "options"),
    [
        ("ill ~ age + dose + stage + smoker", "binomial", {"additive": True, "site_term": True}),
        ("pressure ~ stage * C(years) + I(age^2) + sqrt(dose)", "gaussian", {}),
        ("visits ~ I(age > 60) + I(stage != 'I') + offset(log(years))", "poisson", {}),
        ("Surv(time, died) ~ age:stage + ward", "cox", {}),
    ],
)
def test_onnx_runtime_predicts_the_same(tmp_path, capsys, formula, family, options):
    rows = cohort()
    rows["ward"] = [f"w{each % 2 if each > 9 else each}" for each in rows.index]
    result, file = fitted(rows, tmp_path, formula, family, **options), str(tmp_path / "model.onnx")
    assert main(["export", str(stored(result, tmp_path)), "--onnx", file, "--json"]) == 0
    onnx.checker.check_model(file, full_check=True)
    rows.loc[0, "age"], rows.loc[1, "stage"], rows.loc[2, "stage"] = np.nan, "", "IX"
    inputs = {
        name: rows[name].to_numpy(object if kind == "string" else float)
        for name, kind in json.loads(capsys.readouterr().out)["inputs"].items()
    }
    (found,) = onnxruntime.InferenceSession(file).run(None, inputs)
    np.testing.assert_allclose(found, result.fit.model.predict(rows), rtol=1e-9)


def test_a_result_without_a_model_is_refused_in_one_line(tmp_path, capsys):
    stored(run_in_process(Request("stats"), write_sites(cohort(), tmp_path)), tmp_path)
    assert main(["serve", str(tmp_path)]) != 0
    assert "has no model" in capsys.readouterr().err
    (tmp_path / "result.json").write_text("{}")
    assert main(["export", str(tmp_path), "--onnx", str(tmp_path / "model.onnx")]) != 0
    assert "is not the result of an analysis" in capsys.readouterr().err
