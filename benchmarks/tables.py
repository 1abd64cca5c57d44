"""Compare analyses over several sites with the same analyses of the pooled rows.

    python -m benchmarks.tables DATA

DATA is a directory with these public datasets:

    stroke-trial/IST.csv                the International Stroke Trial, doi:10.7488/ds/104
    heart-disease/processed.*.data      UCI Heart Disease, one file for each of four hospitals
    lung/lung.csv                       the table `lung` of the R package survival
    adult/adult-{train,test}.csv        UCI Adult

The command runs the sites in one process, under the default limits and with one memory of
disclosures. Each comparison takes the function that runs an analysis, so real nodes can take its
place.
"""

import argparse
import json
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import statsmodels.api as sm
import statsmodels.formula.api as smf
from lifelines import KaplanMeierFitter
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import GridSearchCV

from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from shoal.analysis.result import Result

# The file of each site, by the site's name.
Sites = Mapping[str, Path]
Run = Callable[[Request, Sites], Result]
Figures = dict[str, dict[str, float]]

HEART_COLUMNS = "age sex cp trestbps chol fbs restecg thalach exang oldpeak slope ca thal num"
ADULT_COLUMNS = (
    "age workclass fnlwgt education education_num marital_status occupation relationship race sex "
    "capital_gain capital_loss hours_per_week native_country income"
)
# The estimates and standard errors in the saved test output of the R package survival.
LUNG_IN_R = {"age": (0.017045, 0.009223), "sex": (-0.513219, 0.167458)}

# The boosted trees are tuned over this grid, by cross-validation on the training rows.
TREE_GRID = {
    "learning_rate": (0.05, 0.1),
    "max_leaf_nodes": (6, 12, 31),
    "min_samples_leaf": (5, 20),
    "max_iter": (100, 300, 900),
}


def stroke_sites(data: Path, folder: Path) -> Sites:
    """Write the eight largest countries, with the outcome "dead or dependent after six months"."""
    rows = pd.read_csv(data / "stroke-trial" / "IST.csv", dtype=str, keep_default_na=False)
    rows["POOR"] = rows.OCCODE.map({"1": "1", "2": "1", "3": "0", "4": "0"})
    largest = rows.COUNTRY.value_counts().index[:8]
    return _written(folder, {name: rows[name == rows.COUNTRY] for name in largest})


def heart_sites(data: Path, folder: Path) -> Sites:
    """Write the four hospitals with a header; missing values remain question marks."""
    paths = sorted((data / "heart-disease").glob("processed.*.data"))
    names = HEART_COLUMNS.split()
    parts = {path.name.split(".")[1]: pd.read_csv(path, names=names, dtype=str) for path in paths}
    return _written(folder, parts)


def lung_sites(data: Path, folder: Path) -> Sites:
    """Write four groups of institutions; the row without one goes to the first."""
    rows = pd.read_csv(data / "lung" / "lung.csv")
    groups = rows.groupby(rows.inst.fillna(0).astype(int) % 4)
    return _written(folder, {f"group{number}": part for number, part in groups})


def adult_sites(data: Path, folder: Path) -> Sites:
    """Write the training rows as four sites, divided by age."""
    rows = _adult(data, "train").sort_values("age", kind="stable")
    parts = np.array_split(np.arange(len(rows)), 4)
    return _written(folder, {f"ages{number}": rows.iloc[each] for number, each in enumerate(parts)})


def compare_stroke(data: Path, folder: Path, run: Run) -> Figures:
    """Compare all four families on the stroke trial."""
    sites = stroke_sites(data, folder)
    rows, terms = _pooled(sites), "AGE + RSBP + SEX + RCONSC + STYPE + RXASP + AGE:SEX"
    families = {
        "binomial": (f"POOR ~ {terms}", sm.families.Binomial()),
        "gaussian": ("RSBP ~ AGE * SEX + RCONSC", sm.families.Gaussian()),
        "poisson": ("ONDRUG ~ AGE + SEX + RCONSC", sm.families.Poisson()),
    }
    figures = {
        f"stroke trial, {name}": _differences(
            run(Request("fit", formula, family=name), sites),
            smf.glm(formula, rows, family=family).fit(tol=1e-13),
        )
        for name, (formula, family) in families.items()
    }
    figures["stroke trial, cox"] = _differences(
        run(Request("fit", f"Surv(TD, DIED) ~ {terms}", family="cox"), sites),
        _cox(rows.dropna(subset=["TD", "DIED"]), f"TD ~ {terms}", "DIED", is_stratified=True),
    )
    return figures


def compare_heart(data: Path, folder: Path, run: Run) -> Figures:
    """Compare a logistic regression on heart disease, with and without a term for the site."""
    sites = heart_sites(data, folder)
    rows = _pooled(sites).assign(disease=lambda each: (each.num > 0).astype(int))
    rows["cp"] = rows.cp.astype(int)
    terms = "age + sex + C(cp) + trestbps + thalach + exang + oldpeak"
    return {
        f"heart disease{label}": _differences(
            run(
                Request("fit", f"num > 0 ~ {terms}", family="binomial", site_term=bool(site)), sites
            ),
            smf.logit(f"disease ~ {terms}{site}", rows).fit(disp=0, tol=1e-13),
        )
        for label, site in (("", ""), (", site term", " + site"))
    }


def compare_lung(data: Path, folder: Path, run: Run) -> Figures:
    """Compare both Cox models and the log-rank test on lung cancer."""
    sites = lung_sites(data, folder)
    rows = _pooled(sites).assign(died=lambda each: each.status - 1)
    formula, figures = "Surv(time, status) ~ age + sex", {}
    for label, is_common in (("stratified", False), ("common baseline", True)):
        result = run(Request("fit", formula, family="cox", common_baseline=is_common), sites)
        pooled = _cox(rows, "time ~ age + sex", "died", is_stratified=not is_common)
        figures[f"lung, {label}"] = _differences(result, pooled)
    found = result.frames()["coefficients"].set_index("term")[["estimate", "std_error"]]
    difference = np.abs(found.loc[[*LUNG_IN_R]].to_numpy() - [*LUNG_IN_R.values()]).max()
    figures["lung, common baseline"]["difference from R's six decimals"] = float(difference)
    curves = {
        it: run(Request("survival", f"Surv(time, status) ~ {it}"), sites) for it in ("sex", "1")
    }
    expected = sm.duration.survdiff(rows.time, rows.died, rows.sex, strata=rows.site)[0]
    statistic = curves["sex"].tables()["log_rank"][0]["chi_squared"]
    figures["lung, log-rank by site"] = {"difference": float(abs(statistic - expected))}
    for group in (each for result in curves.values() for each in result.tables()["groups"]):
        own = rows if group["group"] == "all" else rows[rows.sex == int(group["group"])]
        exact = KaplanMeierFitter().fit(own.time, own.died).median_survival_time_
        figures[f"lung, median of {group['group']}"] = {"days": group["median"], "pooled": exact}
    return figures


def compare_adult(data: Path, folder: Path, run: Run) -> Figures:
    """Compare the AUROC on Adult's test rows with that of tuned trees on the pooled rows."""
    sites, train, test = adult_sites(data, folder), _adult(data, "train"), _adult(data, "test")
    *columns, _ = ADULT_COLUMNS.split()
    formula, is_high = f"income ~ {' + '.join(columns)}", test.income == ">50K"
    figures = {}
    # The number of years of education repeats the category, so the linear model needs a penalty.
    for label, is_additive in (("linear", False), ("additive", True)):
        ridge = 0.0 if is_additive else 1.0
        request = Request("fit", formula, family="binomial", additive=is_additive, ridge=ridge)
        fit = run(request, sites).fit
        assert fit
        figures[label] = float(roc_auc_score(is_high, fit.model.predict(test)))
    encoded = pd.concat([train, test])[columns]
    encoded = encoded.astype(dict.fromkeys(encoded.select_dtypes(exclude="number"), "category"))
    model = HistGradientBoostingClassifier(early_stopping=False, random_state=0)
    trees = GridSearchCV(model, TREE_GRID, scoring="roc_auc", cv=3)
    trees.fit(encoded[: len(train)], train.income == ">50K")
    scores = trees.decision_function(encoded[len(train) :])
    return {"adult, test AUROC": figures | {"boosted trees": float(roc_auc_score(is_high, scores))}}


def _adult(data: Path, part: str) -> Any:
    path = data / "adult" / f"adult-{part}.csv"
    rows = pd.read_csv(path, names=ADULT_COLUMNS.split(), skipinitialspace=True)
    # Shoal drops incomplete rows. As a category, an unknown value leaves both models the same rows.
    return rows.replace("?", "unknown").assign(income=rows.income.str.rstrip("."))


def _written(folder: Path, parts: Mapping[str, Any]) -> Sites:
    folder.mkdir(parents=True, exist_ok=True)
    sites = {name: folder / f"{name}.csv" for name in sorted(parts)}
    for name, path in sites.items():
        parts[name].to_csv(path, index=False)
    return sites


def _pooled(sites: Sites) -> Any:
    parts = (pd.read_csv(path, na_values="?", low_memory=False) for path in sites.values())
    rows = pd.concat(parts, keys=sites, names=["site", "row"])
    return rows.copy().reset_index()


def _cox(rows: Any, formula: str, event: str, *, is_stratified: bool) -> Any:
    strata = rows.site.to_numpy() if is_stratified else None
    model = smf.phreg(formula, rows, status=rows[event].to_numpy(), strata=strata, ties="efron")
    return model.fit(tol=1e-13)


def _differences(result: Result, pooled: Any) -> dict[str, float]:
    """Return the largest absolute differences from a fit of statsmodels."""
    names = [
        name.replace("[T.Y]", "")
        .replace("[T.", "[")
        .replace("C(cp)", "cp")
        .replace("Intercept", "(Intercept)")
        for name in pooled.model.exog_names
    ]
    found = result.frames()["coefficients"].set_index("term")
    assert sorted(found.index) == sorted(names), found.index
    return {
        "rows": result.rows_used,
        "coefficients": float(np.abs(found.estimate[names].to_numpy() - pooled.params).max()),
        "standard errors": float(np.abs(found.std_error[names].to_numpy() - pooled.bse).max()),
    }


COMPARISONS = {
    "stroke": compare_stroke,
    "heart": compare_heart,
    "lung": compare_lung,
    "adult": compare_adult,
}


def main() -> None:
    """Print the figures of each comparison as a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("data", type=Path)
    parser.add_argument("--only", choices=COMPARISONS, nargs="*", default=COMPARISONS)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name in arguments.only:
            figures = COMPARISONS[name](arguments.data, Path(folder, name), run_in_process)
            for label, each in figures.items():
                print(json.dumps({"comparison": label, **each}), flush=True)


if __name__ == "__main__":
    main()
