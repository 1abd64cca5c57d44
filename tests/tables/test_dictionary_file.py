"""Dictionaries and mappings are validated strictly."""

import json
import tomllib

import pytest

from shoal.tables.dictionary import Entry, Kind, parse_dictionary, plain_dictionary, read_dictionary
from shoal.tables.errors import InputError
from shoal.tables.mapping import read_mapping
from shoal.tables.toml_text import toml_line

TEXT = """
age = { type = "number", unit = "years", range = [18, 110], missing = [999, "k.A."] }
"Größe \\"T\\"" = { type = "category", categories = [2, "1", 2.5] }
died = { type = "yes_no" }
"""


def test_a_dictionary_survives_toml_and_json(tmp_path):
    (path := tmp_path / "d.toml").write_text(TEXT, "utf-8-sig")
    plain = read_dictionary(path)
    entries = parse_dictionary(json.loads(json.dumps(plain)))
    assert entries == {
        "age": Entry(Kind.NUMBER, "years", (18, 110), (), ("999", "k.A.")),
        'Größe "T"': Entry(Kind.CATEGORY, categories=("2", "1", "2.5")),
        "died": Entry(Kind.YES_NO),
    }
    assert plain_dictionary(entries) == plain
    assert tomllib.loads("\n".join(toml_line(*each) for each in plain.items())) == plain


@pytest.mark.parametrize(
    ("plain", "message"),
    [
        ([], "must be a table"),
        ({"a": "number"}, "needs a type"),
        ({"a": {"type": ["number"]}}, "needs a type"),
        ({"a": {"type": "number", "rnage": [0, 1]}}, "'rnage' is not one of"),
        ({"a": {"type": "date", "categories": ["x"]}}, "'categories' is not one of"),
        ({"a": {"type": "number", "range": [2, 1]}}, "lowest, highest"),
        ({"a": {"type": "number", "range": [0, 10**400]}}, "finite"),
        ({"a": {"type": "number", "range": [float("nan"), 1]}}, "finite"),
        ({"a": {"type": "category", "categories": [1, "1"]}}, "twice"),
        ({"a": {"type": "category", "categories": [True]}}, "must be a text"),
        ({"a": {"type": "category", "categories": ["x"], "missing": ["x"]}}, "both"),
        ({"a\x1b[2J": {"type": "date"}}, "visible"),
        ({f"{at}{'x' * 200}": {"type": "date"} for at in range(900)}, "exceeds 64 KiB"),
    ],
)
def test_an_invalid_dictionary_is_refused(plain, message):
    with pytest.raises(InputError, match=message):
        parse_dictionary(plain)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('age = "Alter"', "'age' is not one of"),
        ('decimal = ";"', "decimal must be"),
        ('date_format = "%d.%M.%Y"', "a year and a month"),
        ("skip_last = -1", "whole number"),
        ('encoding = "none"', "unknown encoding"),
        ("[columns]\nage = { factor = 0 }", '"age" under .columns.: factor'),
        ("[columns]\nage = { codes = { 1.5 = 2 } }", 'the meaning of "1"'),
        ('[columns]\ndecimal = ","', "move decimal above"),
        ("[columns", "not valid TOML"),
    ],
)
def test_an_invalid_mapping_is_refused(tmp_path, text, message):
    (path := tmp_path / "m.toml").write_text(text)
    with pytest.raises(InputError, match=message):
        read_mapping(path)
