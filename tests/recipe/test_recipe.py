"""A recipe comes from another member, so it is parsed strictly."""

import json
import math
from dataclasses import fields

import pytest

from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.recipe.recipe import (
    EXACT_STRATEGIES,
    RANGES,
    REASON_CHARACTERS_MAX,
    REASONS_MAX,
    Recipe,
    RecipeError,
)

UNUSUAL = Recipe(
    name="default",
    fine_tunes=True,
    momentum=0.5,
    batch=16,
    batch_follows_data=False,
    head="separate",
    retention=16.0,
    new_outputs=2,
    head_step=120.0,
    new_pooler=True,
    dropout=False,
    augment=True,
    replay=0.2,
    discounts_prompts=True,
    outer_rate=2.0,
    samples_rounds=True,
    ignores_timing=True,
    reasons={"recipe.batch": "set by you"},
)


@pytest.mark.parametrize("recipe", [Recipe(), UNUSUAL])
def test_a_recipe_survives_json(recipe):
    assert Recipe.from_json(json.loads(json.dumps(recipe.to_json()))) == recipe


def test_each_field_is_optional():
    assert Recipe.from_json({}) == Recipe()


def test_an_unknown_field_is_refused():
    with pytest.raises(RecipeError, match=r"unknown setting recipe\.optimiser; .* update Shoal"):
        Recipe.from_json({**UNUSUAL.to_json(), "optimiser": "lion"})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((each.name, None) for each in fields(Recipe)),
        *(("batch", each) for each in (True, 8.0, "8")),
        *(("momentum", each) for each in (False, "0.5", [0.5])),
        ("dropout", 1),
        ("head", 0),
        ("reasons", ["why"]),
    ],
)
def test_a_value_of_the_wrong_type_is_refused(name, value):
    with pytest.raises(RecipeError, match=f"recipe.{name} must be .*, not "):
        Recipe.from_json({name: value})


def test_an_integer_is_accepted_as_a_float():
    assert repr(Recipe.from_json({"momentum": 0}).momentum) == "0.0"


@pytest.mark.parametrize("name", RANGES)
def test_a_number_must_be_within_its_range(name):
    low, high = RANGES[name]
    for value in (low, high):
        assert getattr(Recipe.from_json({name: value}), name) == value
    for value in (low - 1, high + 1, math.nan, math.inf, 10**400):
        with pytest.raises(RecipeError, match=f"recipe.{name} must be"):
            Recipe.from_json({name: value})


def test_every_number_has_a_range():
    numbers = {each.name for each in fields(Recipe) if each.type in (int, float)}
    assert numbers == {*RANGES, "update_bits"}


def test_the_names_of_strategies_are_those_of_the_classes():
    assert (*BUILT_IN,) == EXACT_STRATEGIES


@pytest.mark.parametrize(("name", "listed"), [("name", "default, plain"), ("head", "stock, fixed")])
def test_an_unknown_word_is_refused_with_the_known_ones(name, listed):
    with pytest.raises(RecipeError, match=f"recipe.{name} must be one of {listed}"):
        Recipe.from_json({name: "other"})


@pytest.mark.parametrize(
    "reasons",
    [
        {"recipe.batch": "two\nlines"},
        {"recipe.batch": "\x1b[2J"},
        {"\x1b[2J": "why"},
        {"recipe.batch": 1},
        {"recipe.batch": "x" * (REASON_CHARACTERS_MAX + 1)},
        {str(number): "why" for number in range(REASONS_MAX + 1)},
    ],
)
def test_reasons_must_be_a_few_printable_lines(reasons):
    with pytest.raises(RecipeError, match="reasons are too long, or are not printable"):
        Recipe.from_json({"reasons": reasons})


@pytest.mark.parametrize("content", [{"x\n" * 999: 1}, {"batch": "x\n" * 999}])
def test_an_error_is_one_short_line(content):
    with pytest.raises(RecipeError) as caught:
        Recipe.from_json(content)
    assert str(caught.value).isprintable() and len(str(caught.value)) < 150
