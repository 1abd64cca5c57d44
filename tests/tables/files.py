"""Write small tables, and read their columns as Python values."""

import math
import tomllib

from shoal.tables.dictionary import parse_dictionary
from shoal.tables.read import read_table


def source_of(folder, text, mapping="", name="table.csv"):
    (folder / name).write_text(text, "utf-8")
    (folder / "mapping.toml").write_text(mapping, "utf-8")
    return f"{folder / name}?mapping={folder / 'mapping.toml'}"


def entries(text):
    return parse_dictionary(tomllib.loads(text))


def shown(column):
    """The numbers or the names of the categories, with None where a value is missing."""
    name = (lambda each: column.categories[int(each)]) if len(column.categories) else float
    return [None if math.isnan(each) else name(each) for each in column.values]


def read_all(source, dictionary=""):
    table = read_table(str(source), [], entries(dictionary), with_others=True)
    assert not table.faults, [each.local for each in table.faults.values()]
    return {name: shown(column) for name, column in table.columns.items()}
