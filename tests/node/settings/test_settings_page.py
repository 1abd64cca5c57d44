"""docs/configuration.md says what a node and a mesh can be told, each setting, as it is now."""

from dataclasses import fields
from pathlib import Path

import pytest

from shoal.aggregation.rules.mesh_parameters import RANGES, MeshParameters
from shoal.cli import main
from shoal.node.settings.node_settings import setting_names
from shoal.node.settings.settings_page import FLAGS, RECIPE_SETTINGS, page
from shoal.recipe.choose import LanguageFacts, TaskFacts, for_language_model, for_task
from shoal.recipe.recipe import FIXED

PAGE = Path(__file__).parents[3] / "docs" / "configuration.md"


def test_the_page_is_what_the_settings_say_now() -> None:
    assert PAGE.read_text() == page(), "run `make configuration`"


def test_privacy_settings_list_every_allowed_value() -> None:
    assert '| `mode` | `"examples"` (`"examples"`, `"none"`) |' in page()
    assert '| `mode` | `"examples"` (`"examples"`, `"none"`) |' in page()
    assert "| `secure_aggregation` | `false` |" in page()


def test_it_has_a_row_for_every_setting_with_its_variable_and_default() -> None:
    text = PAGE.read_text()
    for name in setting_names():
        section, key = name.split(".")
        assert f"| `{key}`<br>`SHOAL_{section.upper()}__{key.upper()}`" in text
    for each in fields(MeshParameters):
        assert f"| `{each.name}` | " in text
    assert "| `10` (0 to 19) |" in text, "nice, with its range"
    assert r"`^(auto\|cpu\|mps\|(cuda\|xpu)(:\d{1,3})?)$`" in text, "a bar would end the cell"


def test_it_lists_the_recipe_settings_that_a_user_can_override() -> None:
    wide = TaskFacts(sizes=[100], width=768, top_layers=4, heads=[FIXED], is_text_encoder=True)
    chosen = (
        for_task(wide, {}),
        for_language_model(LanguageFacts(parameters=1, continues=True), {}),
    )
    names = {name for each in chosen for name in each.recipe.reasons if name.startswith("recipe.")}
    names |= {"recipe.name", "recipe.strategy", "recipe.update_bits", "recipe.damps_one_label"}
    names |= {"recipe.every_site"}
    assert {f"recipe.{name}" for name in RECIPE_SETTINGS} == names


def test_ranges_are_of_the_parameters_that_there_are() -> None:
    assert list(RANGES) == [each.name for each in fields(MeshParameters)]


@pytest.mark.parametrize("name", FLAGS)
def test_the_options_it_names_exist(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert name in setting_names()
    option, commands = FLAGS[name]
    for command in commands.replace("`", "").split(", "):
        assert main.main([command, "--help"]) == 0
        assert f"  {option} " in capsys.readouterr().out
