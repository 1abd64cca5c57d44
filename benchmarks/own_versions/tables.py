"""Alone, shared and own logistic regressions at the hospitals and countries of two studies."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.model_selection import KFold

import shoal
from benchmarks.own_versions.nodes import DATASET, JOB, consortium, nodes_in
from benchmarks.tables import HEART_COLUMNS
from shoal.analysis.in_process import run_in_process
from shoal.analysis.models.adaptation import adapt_fit
from shoal.analysis.request import Limits, Request
from shoal.analysis.scoring.fits import Fitted

TRAINING_SHARE, COUNTRY_ROWS_MIN, PENALTIES = 0.67, 100, (300, 100, 30, 10, 3, 1)
STROKE_COLUMNS = ["AGE", "SEX", "RSBP", "RDELAY", "RCONSC", "RSLEEP", "RCT", "RVISINF", "STYPE"]
# The smallest hospital has about 30 training rows, which the default limit would refuse.
PARAMETERS_PER_ROW = 1.0


def heart(data: Path) -> Any:
    """Return the complete rows of the ten columns that FLamby uses."""
    paths, names = sorted((data / "heart-disease").glob("processed.*.data")), HEART_COLUMNS.split()
    rows = pd.concat(
        pd.read_csv(path, names=names, na_values="?").assign(site=path.name.split(".")[1])
        for path in paths
    )
    rows = rows.assign(y=1 * (rows.num > 0))[[*names[:10], "y", "site"]].dropna()
    return pd.get_dummies(
        rows.astype({"cp": int, "restecg": int}),
        columns=["cp", "restecg"],
        drop_first=True,
        dtype=int,
    )


def stroke(data: Path) -> Any:
    """Return death or dependency after six months, in the countries with at least 100 patients."""
    rows = pd.read_csv(data / "stroke-trial" / "IST.csv", low_memory=False)
    rows = rows[rows.OCCODE.isin([1, 2, 3, 4])]
    rows = rows[rows.groupby("COUNTRY").AGE.transform("size") >= COUNTRY_ROWS_MIN]
    deficits = rows[[f"RDEF{each}" for each in range(1, 8)]] == "Y"
    columns = pd.get_dummies(rows[STROKE_COLUMNS].replace({"OTH": "LACS"}), drop_first=True)
    columns = pd.concat([columns, deficits], axis=1).astype(int)
    return columns.assign(y=1 * (rows.OCCODE <= 2), site=rows.COUNTRY)


def _baseline(train: Any, test: Any, columns: Any) -> Any:
    """Predict with scikit-learn's ridge regression on one site's rows, tuned on those rows."""
    train_x, test_x = (
        ((it[columns.columns] - columns.mean()) / columns.std()).to_numpy() for it in (train, test)
    )
    # One row of each class at the mean keeps the intercept finite at a site with few of either.
    train_x = np.vstack([np.zeros((2, train_x.shape[1])), train_x])
    train_y, rows = np.append([0, 1], train.y), np.arange(2, len(train_x))
    folds = [
        (np.append([0, 1], rows[one]), rows[other])
        for one, other in KFold(5, shuffle=True, random_state=0).split(rows)
    ]

    def fitted(penalty: float, chosen: Any) -> Any:
        model = LogisticRegression(alpha=penalty, solver="newton-cholesky")
        return model.fit(train_x[chosen], train_y[chosen])

    def loss(penalty: float) -> float:
        return sum(
            log_loss(
                train_y[other],
                fitted(penalty, one).predict_proba(train_x[other]),
                labels=[0, 1],
                normalize=False,
            )
            for one, other in folds
        )

    return fitted(min(PENALTIES, key=loss), slice(None)).predict_proba(test_x)[:, 1]


def _in_process(request: Request, files: dict[str, Path]) -> Iterator[tuple[dict[str, Any], Any]]:
    result = run_in_process(request, files, Limits(max_parameters_per_row=PARAMETERS_PER_ROW))
    assert result.fit is not None
    for place, source in enumerate(map(str, files.values())):
        shared = Fitted(request, result.fit.model, source, place)
        found, models = adapt_fit(shared, source, result.rows_used)
        yield {"shared": shared.model, **models}, found.to_json()


def _on_nodes(request: Request, place: Path, sites: int) -> Iterator[tuple[dict[str, Any], Any]]:
    setting = f"policy.max_parameters_per_row={PARAMETERS_PER_ROW}"
    with consortium(place, "site{index}.csv", sites, "--set", setting) as (all_jobs, _):
        all_jobs[0].fit(
            request.formula,
            job=JOB,
            dataset=DATASET,
            family=request.family,
            dictionary=request.dictionary,
        )
        outcomes = [each.wait(JOB)["outcome"] for each in all_jobs]
    for node, outcome in zip(nodes_in(place), outcomes, strict=True):
        job = node / "jobs" / JOB
        models = {"own": shoal.load(job, own=True), "alone": shoal.load(job, alone=True)}
        yield {"shared": shoal.load(job), **models}, outcome["own_version"]


def measure(rows: Any, seed: int, place: Path, *, on_nodes: bool) -> Iterator[dict[str, Any]]:
    """Yield each site's log losses on a third of its rows, and those that Shoal reports to it."""
    is_training = np.random.default_rng(seed).random(len(rows)) < TRAINING_SHARE
    columns = rows.drop(columns=["y", "site"])
    # Two hospitals write a missing cholesterol as 0, which FLamby keeps.
    dictionary = (
        {"chol": {"type": "number", "range": [0, 1000], "unit": "mg/dl"}}
        if "chol" in columns
        else {}
    )
    formula = f"y ~ {' + '.join(columns.columns)}"
    request = Request("fit", formula, family="binomial", dictionary=dictionary)
    training, test = (dict([*rows[each].groupby("site")]) for each in (is_training, ~is_training))
    files = {name: place / f"site{index}.csv" for index, name in enumerate(training)}
    for name, path in files.items():
        training[name].drop(columns="site").to_csv(path, index=False)
    results = _on_nodes(request, place, len(files)) if on_nodes else _in_process(request, files)
    for name, (models, found) in zip(files, results, strict=True):
        predictions = {which: model.predict(test[name]) for which, model in models.items()}
        predictions["baseline"] = _baseline(training[name], test[name], columns)
        losses = {n: log_loss(test[name].y, each, labels=[0, 1]) for n, each in predictions.items()}
        reported = zip(found["models"], found["scores"]["metrics"][0]["values"], strict=True)
        yield {"site": name, **losses, **{f"reported {n}": it["value"] for n, it in reported}}
