"""Tables as sites keep them give the same result, or a message with the column and the site."""

import numpy as np
import pandas as pd
import pytest

from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.in_process import run_in_process
from shoal.analysis.reading import read_table
from shoal.analysis.request import Request
from tests.analysis.cohort import coefficients, cohort, write_sites

FIT = Request("fit", "ill ~ age + dose + smoker + stage", family="binomial")


def with_notes(rows, path):
    with pd.ExcelWriter(path) as book:
        pd.DataFrame({"note": ["age is in years"]}).to_excel(book, sheet_name="About", index=False)
        rows.to_excel(book, sheet_name="Data", index=False, startrow=2)


def european(rows, path):
    rows = rows.assign(smoker=rows.smoker.map({0: "Nein", 1: "JA"}), stage=rows.stage.str.lower())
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


def column_of(tmp_path, *cells):
    path = tmp_path / "table.tsv"
    path.write_text("id\tx\n" + "".join(f"1\t{each}\n" for each in cells), "utf-8")
    return read_table(str(path), ["x"]).columns["x"]


@pytest.mark.parametrize(
    ("cells", "numbers"),
    [
        (["1.234", " 2e3 ", "\N{MINUS SIGN}.5", "n/a", "-"], [1.234, 2000, -0.5, np.nan, np.nan]),
        (["1,234", "0,5"], [1.234, 0.5]),
        (["1,234", "1,234,567.5"], [1234, 1234567.5]),
        (["1.234", "1.234,5", "1 234,5", "1'234"], [1234, 1234.5, 1234.5, 1234]),
    ],
)
def test_a_column_shows_its_decimal_mark(tmp_path, cells, numbers):
    column = column_of(tmp_path, *cells)
    np.testing.assert_array_equal(column.numbers, numbers)
    assert not column.is_text.any()


def test_an_ambiguous_mark_is_not_guessed(tmp_path):
    with pytest.raises(SiteError, match="either decimals or thousands") as caught:
        column_of(tmp_path, "900", "1,234")
    assert '"1,234" on line 3' in caught.value.local and "234" not in caught.value.shared


def test_a_dash_among_grades_is_a_category(tmp_path):
    assert column_of(tmp_path, "-", "+", "++").is_present.all()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda rows: rows.drop(columns="age"), 'west: the table has no column "age"'),
        (lambda rows: pd.concat([rows, rows.age], axis=1), 'west: .* more than one column "age"'),
        (lambda rows: rows.assign(age=None), 'west: the column "age" is empty'),
        (lambda rows: rows.assign(age=rows.age.replace(60, "secret")), 'west: .*"age" has text'),
        (lambda rows: rows.assign(age="secret"), '"age" has text at west but numbers at east'),
        (lambda rows: rows.assign(ill=rows.ill + 1), 'the outcome "ill" must be 0 or 1'),
        (lambda rows: rows.head(0), "west: the table has no rows"),
    ],
)
def test_a_fault_names_the_column_and_the_site_but_no_value(tmp_path, change, message):
    sites = write_sites(cohort(), tmp_path)
    change(pd.read_csv(sites["west"])).to_csv(sites["west"], index=False)
    with pytest.raises(AnalysisError, match=message) as caught:
        run_in_process(FIT, sites)
    assert "secret" not in str(caught.value) and str(tmp_path) not in str(caught.value)


def test_other_units_and_spellings_get_a_warning(tmp_path):
    rows = cohort()
    rows.loc[rows.site == "east", "age"] *= 12
    rows.loc[rows.site == "west", "stage"] += " stage"
    for request in (FIT, Request("stats")):
        spelling, scale = sorted(run_in_process(request, write_sites(rows, tmp_path)).warnings)[
            ::-1
        ]
        assert '"age" is on a very different scale at east;' in scale
        assert '"stage" has other categories at west ' in spelling


def test_a_category_of_one_site_counts_and_its_column_does_not(tmp_path):
    rows = cohort()
    rows.loc[(rows.site == "north") & (rows.age > 65), "stage"] = "IV"
    sites = write_sites(rows, tmp_path)
    pd.read_csv(sites["west"]).assign(ward=3).to_csv(sites["west"], index=False)
    assert "stage[IV]" in coefficients(run_in_process(FIT, sites)).index
    (warning,) = run_in_process(Request("stats"), sites).warnings
    assert warning == 'the column "ward" is left out, because it is absent at east, north'
