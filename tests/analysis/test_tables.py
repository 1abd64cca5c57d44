"""Tables as sites keep them give the same result, or a message with the column and the site."""

import re
from dataclasses import replace

import pandas as pd
import pytest

from shoal.analysis.errors import AnalysisError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.request import Request
from tests.analysis.cohort import coefficients, cohort, write_sites

FIT = Request("fit", "ill ~ age + dose + smoker + stage", family="binomial")
CODES = ("250.1", "250.10", "038", "38", "250")


def with_notes(rows, path):
    with pd.ExcelWriter(path) as book:
        pd.DataFrame({"note": ["age is in years"]}).to_excel(book, sheet_name="About", index=False)
        rows.to_excel(book, sheet_name="Data", index=False, startrow=2)


def european(rows, path):
    rows = rows.assign(smoker=rows.smoker.map({0: "Nein", 1: "JA"}))
    rows = rows[rows.columns[::-1]].rename(columns=str.upper)
    rows.to_csv(path, index=False, sep=";", decimal=",", na_rep="?", encoding="utf-16")


def full_width(rows, path):
    wide = {code: code + 0xFEE0 for code in range(0x21, 0x7F)}
    doses = rows.dose.map(lambda each: str(each).translate(wide))
    rows.assign(dose=doses).to_csv(path, index=False, na_rep="-")


WRITERS = {
    "a.xlsx": with_notes,
    "b.csv": european,
    "c.csv.gz": full_width,
    "d.parquet": lambda rows, path: rows.assign(smoker=rows.smoker == 1).to_parquet(path),
    "e.jsonl": lambda rows, path: rows.to_json(path, orient="records", lines=True),
    "f.data?names=age,dose,smoker,stage,ill": lambda rows, path: rows.to_csv(
        path, header=False, index=False, na_rep="NA"
    ),
}


@pytest.mark.parametrize("source", WRITERS)
def test_other_forms_of_a_table_give_the_same_result(tmp_path, source):
    rows = cohort()[["site", "age", "dose", "smoker", "stage", "ill"]]
    rows.loc[::20, "age"] = None
    sites = write_sites(rows, tmp_path)
    WRITERS[source](rows[rows.site == "west"].drop(columns="site"), tmp_path / source.split("?")[0])
    other = sites | {"west": tmp_path / source}
    assert coefficients(run_in_process(FIT, other)).equals(coefficients(run_in_process(FIT, sites)))
    found, expected = (run_in_process(Request("stats"), each) for each in (other, sites))
    assert found.tables()["columns"] == expected.tables()["columns"] and not found.warnings


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda rows: rows.drop(columns="age"), 'west: the table has no column "age"'),
        (lambda rows: pd.concat([rows, rows.age], axis=1), 'west: .* more than one column "age"'),
        (lambda rows: rows.assign(age=None), 'west: the column "age" is empty'),
        (lambda rows: rows.assign(age=rows.age.replace(60, "secret")), 'west: .*"age" has text'),
        (
            lambda rows: rows.assign(age="secret"),
            '"age" has numbers at east, north but text at west',
        ),
        (lambda rows: rows.head(0), "west: the table has no rows"),
    ],
)
def test_a_fault_names_the_column_and_the_site_but_no_value(tmp_path, change, message):
    sites = write_sites(cohort(), tmp_path)
    change(pd.read_csv(sites["west"])).to_csv(sites["west"], index=False)
    with pytest.raises(AnalysisError, match=message) as caught:
        run_in_process(FIT, sites)
    assert "secret" not in str(caught.value) and str(tmp_path) not in str(caught.value)


def at(site, **changes):
    def changed(rows):
        own = rows[rows.site == site].assign(**changes)
        return pd.concat([rows[rows.site != site], own]).sort_index()

    return changed


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (at("east", age=lambda it: it.age * 12), '"age" is on a very different scale at east;'),
        (at("west", age=0), '"age" is on a very different scale at west;'),
        (at("west", stage=lambda it: it.stage + "."), '"stage" is coded differently at west;'),
        (at("west", stage=lambda it: it.stage.replace("II", "B")), '"stage" is coded .* at west;'),
        (at("north", smoker=lambda it: it.smoker + 1), '"smoker" is coded differently at north;'),
        (at("north", ill=lambda it: it.ill + 1), '"ill" is coded differently at north;'),
        (at("west", years=lambda it: it.years - 1), '"years" is coded differently at west;'),
        (at("west", age=lambda it: it.age.mask(it.dose > 2, 999)), '"age" .* far .* at west;'),
        (at("west", age=lambda it: it.age.mask(it.dose > 2, -9)), '"age" .* far .* at west;'),
        (at("east", smoker=lambda it: it.smoker.mask(it.dose > 2, 9)), '"smoker" .* at east;'),
    ],
)
def test_another_coding_stops_a_fit_and_leaves_a_summary(tmp_path, change, message):
    sites = write_sites(change(cohort()), tmp_path)
    with pytest.raises(AnalysisError, match=message):
        run_in_process(Request("fit", f"{FIT.formula} + years", family="binomial"), sites)
    result = run_in_process(Request("stats"), sites)
    assert any(re.search(f"left out: .*{message}", each) for each in result.warnings)
    assert len(result.summary.columns) == 9


def test_a_dictionary_settles_a_real_difference_and_refuses_what_lies_outside(tmp_path):
    sites = write_sites(at("east", age=lambda it: it.age * 12)(cohort()), tmp_path)
    age = {"type": "number", "unit": "years"}
    wide, narrow = ({"age": age | {"range": [0, each]}} for each in (2000, 120))
    assert run_in_process(replace(FIT, dictionary=wide), sites).rows_used == 600
    with pytest.raises(AnalysisError, match=r'^east: .*"age"') as caught:
        run_in_process(replace(FIT, dictionary=narrow), sites)
    assert "line" in caught.value.__cause__.local and "line" not in str(caught.value)


def test_codes_keep_their_spelling(tmp_path):
    rows = cohort().assign(icd=lambda it: it.years.map(dict(enumerate(CODES, start=1))))
    result = run_in_process(Request("stats", columns=("C(icd)",)), write_sites(rows, tmp_path))
    assert sorted(result.summary.columns[0].categories) == sorted(CODES)


def test_a_category_of_one_site_counts_and_its_column_does_not(tmp_path):
    rows = cohort()
    rows.loc[(rows.site == "north") & (rows.age > 65), "stage"] = "IV"
    sites = write_sites(rows, tmp_path)
    pd.read_csv(sites["west"]).assign(ward=3).to_csv(sites["west"], index=False)
    assert "stage[IV]" in coefficients(run_in_process(FIT, sites)).index
    (warning,) = run_in_process(Request("stats"), sites).warnings
    assert warning == 'the column "ward" is left out, because it is absent at east, north'
