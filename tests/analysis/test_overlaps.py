"""A site tells its approver whom an exact analysis reveals together with an earlier one."""

import json

import numpy as np
import pandas as pd
import pytest

from shoal.analysis.memory import DisclosedSums, Memory, Part, Shelf
from shoal.analysis.overlaps import footprint_of, keep_footprint, overlaps, stored_footprint
from shoal.analysis.request import Limits, Request
from shoal.analysis.site import usable_rows
from shoal.tables.errors import TableError
from shoal.tables.read import fingerprint
from tests.analysis.cohort import cohort

ROWS = cohort(300).drop(columns="site").assign(who=lambda it: "P" + it.index.astype(str))
DOSES = Request("stats", columns=("dose",), by="stage")
SAVINGS = {
    "copied": lambda rows, path: rows.to_csv(path, index=False),
    "shuffled": lambda rows, path: rows.sample(frac=1, random_state=0).to_csv(path, index=False),
    "european": lambda rows, path: rows.to_csv(path, index=False, sep=";", decimal=","),
    "other columns": lambda rows, path: (
        rows[["stage", "dose", "age", "who"]].assign(new=1).to_csv(path, index=False)
    ),
    "upper case": lambda rows, path: rows.rename(columns=str.upper).to_csv(path, index=False),
    "parquet": lambda rows, path: rows.to_parquet(path),
}


@pytest.fixture(params=["", "?record=who"], ids=["rows", "people"])
def footprint(tmp_path, request):
    def of(analysis, rows=ROWS, saving="copied", job="first"):
        SAVINGS[saving](rows, path := tmp_path / f"t.{'parquet' if saving == 'parquet' else 'csv'}")
        source = f"{path}{request.param}"
        used, _ = usable_rows(source, analysis, Limits())
        return footprint_of(job, fingerprint(source), analysis, used)

    return of


def people(new, *old):
    return {each.job: each.people for each in overlaps(new, old, 5)}


def linear(formula, **options):
    return Request("fit", formula, family="gaussian", **options)


@pytest.mark.parametrize("saving", SAVINGS)
def test_a_table_that_is_saved_again_is_recognised(footprint, saving):
    first = footprint(DOSES)
    assert people(footprint(DOSES, ROWS[1:], saving), first) == {"first": 1}
    assert not people(footprint(DOSES, ROWS, saving), first)


def test_a_corrected_value_is_revealed_and_a_grown_table_is_not(footprint):
    first = footprint(DOSES)
    corrected = footprint(DOSES, ROWS.assign(dose=ROWS.dose + (ROWS.index == 3)))
    (found,) = overlaps(corrected, [first], 5)
    # Without a column for the person, a changed row is one that has gone and a new one.
    assert found.people == (2 if first.records is None else 1) and "dose" in found.variables
    more = cohort(60, 1).drop(columns="site").assign(who=lambda it: it.index)
    assert not people(footprint(DOSES, pd.concat([ROWS, more])), first)


def test_a_new_patient_is_found_although_a_column_has_changed_for_all(footprint):
    later = pd.concat([ROWS.assign(time=ROWS.time + 30), ROWS[:1].assign(who="new", dose=9.0)])
    assert people(footprint(Request("stats"), later), footprint(Request("stats"))) == {"first": 1}


def test_a_column_is_recognised_under_another_name(footprint):
    renamed = ROWS[1:].rename(columns={"dose": "mg", "stage": "grade"})
    again = footprint(Request("stats", columns=("mg",), by="grade"), renamed)
    assert people(again, footprint(DOSES)) == {"first": 1}


@pytest.mark.parametrize("other", ["I(strokes > 0)", "I(strokes^2)"])
def test_two_forms_of_a_number_that_differ_in_one_person_reveal_that_person(footprint, other):
    rows = ROWS.assign(strokes=ROWS.smoker + (ROWS.index == ROWS.smoker.argmax()))
    one, two = (footprint(linear(f"pressure ~ {it}"), rows) for it in ("strokes", other))
    assert people(one, two) == people(two, one) == {"first": 1}
    assert not people(one, one) and not people(two, two)


def test_an_added_covariate_or_a_narrower_filter_names_those_who_are_left_out(footprint):
    rows = ROWS.assign(dose=ROWS.dose.mask(ROWS.index < 2), age=ROWS.age.mask(ROWS.index == 9, 120))
    first = footprint(linear("pressure ~ age"), rows)
    assert people(footprint(linear("pressure ~ age + dose"), rows), first) == {"first": 2}
    scaled = linear("I(2 * pressure) ~ smoker", where=("age < 110",))
    assert people(footprint(scaled, rows), first) == {"first": 1}
    assert not people(footprint(linear("pressure ~ age", where=("age < 60",)), rows), first)
    (found,) = overlaps(footprint(linear("visits ~ years", where=("age < 110",)), rows), [first], 5)
    assert found.variables == ("the counts",)
    assert not people(footprint(linear("visits ~ dose"), rows), first)


def test_all_rows_of_a_person_count_once(tmp_path):
    footprints = []
    for rows in (pd.concat([ROWS] * 8), pd.concat([ROWS[1:]] * 8)):
        rows.to_csv(tmp_path / "t.csv", index=False)
        used, _ = usable_rows(source := f"{tmp_path / 't.csv'}?record=who", DOSES, Limits())
        footprints.append(footprint_of("first", fingerprint(source), DOSES, used))
    assert people(*footprints) == people(*footprints[::-1]) == {"first": 1}


def test_a_footprint_is_stored_and_a_damaged_one_is_named(footprint, tmp_path):
    first, shelf = footprint(DOSES), Shelf(tmp_path / "shelf")
    memory = Memory(shelf, DisclosedSums("1", "first", fingerprint=first.fingerprint))
    keep_footprint(memory, first)
    memory.add(Part("sums", ("dose",), (), 0, memory.put(np.zeros(300, int)), ""))
    memory.save()
    (stored,) = shelf.disclosures()
    assert people(footprint(DOSES, ROWS[1:]), stored_footprint(shelf, stored)) == {"first": 1}
    (shelf.directory / "arrays" / stored.values["dose"]).write_bytes(b"?")
    with pytest.raises(TableError, match="record of earlier analyses is damaged"):
        stored_footprint(shelf, stored)


def test_a_record_of_an_earlier_version_is_compared_too(footprint, tmp_path):
    first, shelf = footprint(DOSES), Shelf(tmp_path / "shelf")
    memory = Memory(shelf, DisclosedSums("1", "first"))
    columns = {name: memory.put(each) for name, each in first.columns.items()}
    memory.own = DisclosedSums("1", "first", columns=columns)
    memory.add(Part("sums", ("dose",), (), 0, memory.put(np.zeros(300, int)), ""))
    memory.save()
    content = json.loads((path := shelf.directory / "1.json").read_text())
    older = {
        it: content[it] for it in content.keys() - {"records", "values", "divisions", "counted"}
    }
    path.write_text(json.dumps(older | {"people": "", "earlier": []}))
    stored = stored_footprint(shelf, *shelf.disclosures())
    assert people(footprint(Request("stats", columns=("dose",)), ROWS[1:]), stored) == {"first": 1}
