"""`shoal dictionary draft` and `shoal dictionary check`."""

import json
from pathlib import Path

import pytest

from shoal.cli.main import main
from shoal.tables.dictionary import read_dictionary

CHECK = ("check", "a.csv", "--dictionary", "dictionary.toml", "--mapping", "mapping.toml")


@pytest.fixture
def shoal(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    rows = (
        f"{7000 + at};Person {at};{999 if at == 3 else 23 + at};{'FM'[at % 2]};{at % 2};"
        f"{'Fabry' if at == 9 else 'stroke'};{at % 28 + 1:02}.03.2021\n"
        for at in range(60)
    )
    Path("a.csv").write_text("patient_id;contact;age;sex;died;dx;seen\n" + "".join(rows))

    def run(*words):
        return main(["dictionary", *words]), "".join(capsys.readouterr())

    return run


def test_a_draft_fits_its_table_and_shares_nothing_of_a_person(shoal):
    assert shoal("draft", "a.csv")[0] == 0
    assert read_dictionary("dictionary.toml") == {
        "patient_id": {"type": "identifier"},
        "contact": {"type": "identifier"},
        "age": {"type": "number", "range": [0, 200]},
        "sex": {"type": "category", "categories": ["F", "M"]},
        "died": {"type": "yes_no"},
        "dx": {"type": "category"},
        "seen": {"type": "date"},
    }
    assert "Fabry" not in Path("dictionary.toml").read_text()
    code, output = shoal(*CHECK, "--json")
    facts = json.loads(output)
    assert (code, facts["rows"], facts["complete_rows"]) == (0, 60, 59)
    assert facts["variables"]["age"]["missing_as"] == {"999": 1}
    assert facts["variables"]["seen"]["range"] == ["2021-03-01", "2021-03-28"]
    assert "59 values; 23 to 82; 1 missing: 999 (1)" in shoal(*CHECK)[1]


def test_a_draft_overwrites_nothing(shoal):
    Path("mapping.toml").write_text("skip_last = 55")
    assert shoal("draft", "a.csv", "--rare-categories")[0] == 0
    assert Path("mapping.toml").read_text() == "skip_last = 55"
    assert read_dictionary("dictionary.toml")["dx"]["categories"] == ["stroke"]
    code, output = shoal("draft", "a.csv")
    assert code and "dictionary.toml exists" in output


def test_a_mapping_is_drafted_onto_an_agreed_dictionary(shoal):
    Path("dictionary.toml").write_text(
        'sex = { type = "category", categories = ["f", "m"] }\nhas_died = { type = "yes_no" }\n'
    )
    shoal("draft", "a.csv", "--dictionary", "dictionary.toml")
    code, output = shoal(*CHECK)
    assert code and 'no column "has_died"' in output and '"F" on line 2 of a.csv' in output
    text = Path("mapping.toml").read_text()
    Path("mapping.toml").write_text(
        text.replace("# sex =", "sex =").replace("# has_died =", "has_died =")
    )
    code, output = shoal(*CHECK)
    assert code == 0 and "f (30), m (30)" in output and 'from "died"' in output
    Path("mapping.toml").write_text('[columns]\nsxe = "sex"')
    assert 'the mapping of "sxe" is unused' in shoal(*CHECK)[1]
