"""The table of settings, values and reasons."""

from dataclasses import replace

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.recipe.recipe import Recipe
from shoal.recipe.table import Row, rows_of, table_lines

MESH = MeshParameters(learning_rate=3e-4)
REASONS = {"recipe.dropout": "not needed", "mesh.learning_rate": "usual", "train.batch": "it fits"}
RECIPE = Recipe(name="default", dropout=False, reasons=REASONS)


def test_each_reason_is_shown_with_its_value_in_aligned_columns():
    assert table_lines(RECIPE, rows_of(RECIPE, MESH, MESH, {"batch": 8, "threads": 2})) == [
        "recipe: default",
        "  setting             value   reason",
        "  mesh.learning_rate  0.0003  usual",
        "  recipe.dropout      false   not needed",
        "  train.batch         8       it fits",
    ]


def test_a_vote_replaces_the_value_and_the_reason():
    rows = rows_of(RECIPE, MESH, replace(MESH, learning_rate=1e-4, epochs=5.0), {})
    assert rows == [
        Row("mesh.epochs", 5.0, "changed by a vote"),
        Row("mesh.learning_rate", 1e-4, "changed by a vote"),
        Row("recipe.dropout", False, "not needed"),
    ]


def test_a_reason_for_an_unknown_setting_is_left_out():
    assert rows_of(Recipe(reasons={"mesh.other": "why"}), MESH, MESH, {}) == []


def test_a_stored_mesh_shows_what_differs_from_the_defaults():
    rows = rows_of(Recipe(name="default", momentum=0.5), MESH, MESH, {})
    assert rows == [Row("recipe.momentum", 0.5, "chosen by an earlier version of Shoal")]


def test_a_table_may_be_empty():
    assert table_lines(Recipe(), [])[0] == "recipe: plain"
