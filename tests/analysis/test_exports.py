"""However the sites save one table, a fit equals that of the clean rows or names its obstacle."""

import json
import os
from dataclasses import dataclass, field

import numpy as np
import pandas as pd
import pyreadstat
import pytest
import statsmodels.formula.api as smf

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from shoal.tables.toml_text import toml_line
from tests.analysis.cohort import coefficients

pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("SHOAL_TEST_EXPORTS", 40)))
GRADES = (["-", "1+", "2+"], ["Aa", "AA", "B"], ["EU", "NA", "SA"], ["Part", "Sub", "Total"])
YES_NO = (("0", "1"), ("no", "yes"), ("N", "Y"), ("FALSE", "TRUE"), ("nein", "ja"))
OWN_CODES = (("1", "2"), ("Unchecked", "Checked"))
TERMS = ["age", "cost", "smoker"]


def clean_table(random):
    count, grades = int(random.integers(500, 900)), GRADES[random.integers(len(GRADES))]
    rows = pd.DataFrame(
        {
            "age": random.normal(60, 10, count).round(),
            "cost": random.lognormal(7.5, 0.6, count).round(random.choice([0, 2])),
            "smoker": random.integers(2, size=count),
            "grade": random.choice(grades, count),
        }
    )
    risk = 0.04 * (rows.age - 60) + 0.7 * rows.smoker - 0.5 * (rows.grade == grades[0])
    rows["died"] = 1 * (random.random(count) < 1 / (1 + np.exp(-risk)))
    rows.loc[random.random(count) < 0.08, "age"] = np.nan
    return rows, grades


@dataclass
class Export:
    """One site's habits, and the mapping that describes them."""

    rows: pd.DataFrame
    columns: dict = field(default_factory=lambda: {name: {} for name in (*TERMS, "grade", "died")})
    settings: dict = field(default_factory=dict)

    def recode(self, name, values):
        self.rows[name] = self.rows[name].map(dict(enumerate(values)))
        if values in OWN_CODES:
            self.columns[name]["codes"] = {values[0]: "no", values[1]: "yes"}
        if values[0].isdigit():
            self.rows[name] = self.rows[name].astype(int)

    def save_text(self, random, path):
        separator, mark = [(",", "."), (";", ","), ("\t", "."), ("|", ".")][random.integers(4)]
        if mark == "," and random.random() < 0.5:
            swap = str.maketrans(",.", ".,")
            spelled = (f"{each:,.2f}".removesuffix(".00") for each in self.rows.cost)
            self.rows["cost"] = [each.translate(swap) for each in spelled]
        self.settings["decimal"] = mark
        options = {"sep": separator, "decimal": mark, "index": False, "float_format": "%.10g"}
        missing = random.choice(["", "NA", "?", "."])
        encoding = random.choice(["utf-8", "utf-8-sig", "utf-16"])
        return lambda rows: rows.to_csv(path, na_rep=missing, encoding=encoding, **options)


def export(random, rows, stem, oddity):
    """Save the rows, and return the file and its mapping."""
    site = Export(rows.copy())
    for name in ("smoker", "died"):
        choices = OWN_CODES if random.random() < oddity else YES_NO
        site.recode(name, choices[random.integers(len(choices))])
    if random.random() < oddity:
        code = int(random.choice([999, -9]))
        site.rows["age"], site.columns["age"]["missing"] = site.rows.age.fillna(code), [code]
    if random.random() < oddity:
        site.rows["cost"], site.columns["cost"]["factor"] = (site.rows.cost * 100).round(), 0.01
    if random.random() < oddity:
        codes = {f"g{place}": each for place, each in enumerate(sorted({*rows.grade}))}
        site.rows["grade"] = site.rows.grade.map({new: old for old, new in codes.items()})
        site.columns["grade"]["codes"] = codes
    path = stem.with_suffix(random.choice([".csv"] * 4 + [".parquet", ".xlsx", ".dta", ".sav"]))
    write = {
        ".csv": site.save_text(random, path) if path.suffix == ".csv" else None,
        ".parquet": lambda it: it.to_parquet(path, index=False),
        ".xlsx": lambda it: it.to_excel(path, index=False),
        ".dta": lambda it: pyreadstat.write_dta(it, str(path)),
        ".sav": lambda it: pyreadstat.write_sav(it, str(path)),
    }[path.suffix]
    names = {each: random.choice([each, each.upper()]) for each in site.rows}
    if random.random() < oddity:
        names["cost"] = site.columns["cost"]["column"] = "kosten"
    write(site.rows[random.permutation(site.rows.columns)].rename(columns=names))
    lines = [*(toml_line(*each) for each in site.settings.items()), "[columns]"]
    lines += [toml_line(name, own) for name, own in site.columns.items() if own]
    (mapping := stem.with_suffix(".toml")).write_text("\n".join(lines))
    return path, mapping


def assert_pooled(result, rows):
    reference = result.fit.model.design.terms[-1][0].names[0]
    formula = f"died ~ {' + '.join(TERMS)} + C(grade, Treatment({json.dumps(reference)}))"
    pooled, found = smf.logit(formula, rows).fit(disp=0, tol=1e-12), coefficients(result)
    names = [
        f"grade[{each.partition('[T.')[2]}"
        if "[T." in each
        else each.replace("Intercept", "(Intercept)")
        for each in pooled.params.index
    ]
    assert (result.rows_used, result.rows_used + result.rows_dropped) == (pooled.nobs, len(rows))
    assert sorted(found.index) == sorted(names)
    np.testing.assert_allclose(found.estimate[names], pooled.params, rtol=1e-6)
    np.testing.assert_allclose(found.std_error[names], pooled.bse, rtol=1e-6)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_fit_is_right_or_refused(tmp_path, seed):
    random = np.random.default_rng(seed)
    rows, grades = clean_table(random)
    places = random.integers(random.integers(2, 5), size=len(rows))
    # One site keeps the common codes. If all had the same wrong ones, nothing could show it.
    saved = {
        f"site{place}": export(random, own, tmp_path / str(place), 0.25 * bool(place))
        for place, own in rows.groupby(places)
    }
    dictionary = {
        "age": {"type": "number", "range": [10, 110]},
        "cost": {"type": "number", "range": [0, 50_000]},
        "grade": {"type": "category", "categories": grades},
        **{name: {"type": "yes_no"} for name in ("smoker", "died")},
    }
    formula = f"died ~ {' + '.join(TERMS)} + grade"
    mapped = {name: f"{path}?mapping={mapping}" for name, (path, mapping) in saved.items()}
    request = Request("fit", formula, family="binomial", dictionary=dictionary)
    assert_pooled(run_in_process(request, mapped), rows)
    plain = {name: path for name, (path, _) in saved.items()}
    for each in (request, Request("fit", formula, family="binomial")):
        try:
            result = run_in_process(each, plain)
        except AnalysisError as error:
            message = str(error)
            assert any(f'"{name}"' in message for name in rows), message
        else:
            assert_pooled(result, rows)
