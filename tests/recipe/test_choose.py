"""The choices of a new mesh, their reasons, and the user's overrides."""

from dataclasses import asdict, replace

import pytest

from shoal.aggregation.rules.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.recipe.choose import (
    BY_USER,
    SECURE_PARAMETERS,
    SECURE_STEPS,
    LanguageFacts,
    TaskFacts,
    for_language_model,
    for_own_code,
    for_task,
    with_head_step,
    with_settings,
)
from shoal.recipe.recipe import FIXED, PLAIN, PROBE, SEPARATE, STOCK, Recipe, RecipeError
from shoal.recipe.table import rows_of

TEXTS = TaskFacts(
    sizes=[1000, 1000],
    dominant_labels=["", ""],
    width=384,
    top_layers=2,
    heads=(STOCK, FIXED),
    is_text_encoder=True,
)
SKEWED = replace(TEXTS, dominant_labels=["a", "b"])
IMAGES = replace(SKEWED, heads=(STOCK, FIXED, SEPARATE), is_text_encoder=False)
TRANSLATOR = TaskFacts(sizes=[500, 500], overfits=True, width=512)
CHAT = LanguageFacts(parameters=135_000_000, has_adapters=True)
LABELS = replace(CHAT, answers_are_labels=True)
FACTS = {
    "texts": TEXTS,
    "skewed": SKEWED,
    "wide": replace(SKEWED, width=768),
    "adapters": replace(SKEWED, has_adapters=True),
    "probe": replace(SKEWED, has_budget=True, heads=(STOCK, PROBE)),
    "images": IMAGES,
    "translator": TRANSLATOR,
    "chat": CHAT,
    "labels": LABELS,
    "small weights": replace(LABELS, weight_scale=0.01),
    "private chat": replace(LABELS, has_budget=True),
    "whole model": replace(CHAT, has_adapters=False),
    "masked": replace(CHAT, is_masked=True),
}
SPECIAL = {"short_rounds", "short_rate_share", "round_wait_s", "rounds_per_checkpoint"}
SPECIAL |= {"proportional_batches", "stage_shrink", "warmup_local_steps", "min_rate_share"}
# These follow from another choice, or are the same in all fine-tuning.
IMPLIED = {"name", "reasons", "fine_tunes", "ends", "muon_scale", "trust", "warmup_tokens"}
IMPLIED |= {"short_rate_share", "round_wait_s", "rounds_per_checkpoint"}


def chosen(facts, recipe=(), mesh=(), *, ends=True, **mode):
    choose = for_task if isinstance(facts, TaskFacts) else for_language_model
    choices = choose(facts, dict(recipe))
    return with_settings(choices, dict(mesh), ends=ends, has_budget=facts.has_budget, **mode)


@pytest.mark.parametrize("name", ["default", "plain"])
@pytest.mark.parametrize("kind", FACTS)
def test_each_choice_is_valid_and_has_a_reason(kind, name):
    recipe, values = chosen(FACTS[kind], {"name": name})
    mesh = MeshParameters(**values)
    assert not mesh.problems() and Recipe.from_json(recipe.to_json()) == recipe
    shown = {row.setting: row.reason for row in rows_of(recipe, mesh, mesh, {"batch": 8})}
    assert shown == recipe.reasons and all(shown.values()) and BY_USER not in shown.values()
    for table, made in (("recipe", recipe), ("mesh", mesh)):
        usual = asdict(type(made)())
        changed = {key for key, value in asdict(made).items() if value != usual[key]}
        assert {f"{table}.{key}" for key in changed - IMPLIED} <= shown.keys()


@pytest.mark.parametrize("kind", FACTS)
def test_plain_has_a_stock_head_and_no_special_rule(kind):
    recipe, mesh = chosen(FACTS[kind], {"name": PLAIN})
    assert (recipe.name, recipe.head) == (PLAIN, STOCK)
    assert replace(recipe, fine_tunes=False, batch=0, reasons={}) == Recipe()
    assert not mesh.keys() & SPECIAL and mesh["local_steps"] == 0


@pytest.mark.parametrize(
    ("kind", "head", "rate"),
    [
        ("texts", FIXED, 7e-4),
        ("wide", FIXED, 7e-4),
        ("adapters", FIXED, 2e-3),
        ("images", SEPARATE, 3e-4),
        ("probe", PROBE, 3.5e-2),
        ("translator", STOCK, 1e-4),
        ("chat", STOCK, 1e-3),
        ("small weights", STOCK, 2e-4),
        ("private chat", STOCK, 3e-3),
        ("whole model", STOCK, 1e-4),
    ],
)
def test_the_default_head_and_learning_rate(kind, head, rate):
    recipe, mesh = chosen(FACTS[kind])
    assert (recipe.head, mesh["learning_rate"]) == (head, rate)
    assert (recipe.dropout, recipe.new_pooler) == (head == STOCK, kind == "wide")


def test_the_rate_of_a_language_model_falls_with_the_root_of_its_size():
    models = (replace(CHAT, parameters=n) for n in (10**6, 135 * 10**6, 540 * 10**6))
    assert [chosen(each).mesh["learning_rate"] for each in models] == [1e-3, 1e-3, 5e-4]


def test_the_step_of_a_separate_head_falls_with_the_norm_of_its_inputs():
    choices = for_task(IMAGES, {})
    assert [with_head_step(choices, n).recipe.head_step for n in (0, 10)] == [33_000, 3300]


@pytest.mark.parametrize(
    ("facts", "size", "expected"),
    [
        (SKEWED, 1000, (1, 40)),
        (SKEWED, 5000, (2, 20)),
        (SKEWED, 20_000, (0, None)),
        (IMAGES, 1000, (1, 40)),
        (replace(SKEWED, has_adapters=True), 1000, (0, None)),
        (replace(SKEWED, dominant_labels=["a", "a"]), 1000, (0, None)),
        (replace(SKEWED, dominant_labels=["", "b"]), 1000, (0, None)),
    ],
)
def test_members_with_opposite_labels_get_short_rounds(facts, size, expected):
    mesh = chosen(replace(facts, sizes=[size] * 2)).mesh
    assert (mesh["local_steps"], mesh.get("rounds_per_checkpoint")) == expected
    assert ("round_wait_s" in mesh) == bool(expected[0])
    # Otherwise later members may still make them necessary.
    assert mesh.get("short_rounds", False) == (not expected[0] and not facts.has_adapters)


def test_only_models_that_overfit_on_their_own_data_shrink():
    shrinks = {kind for kind, facts in FACTS.items() if "stage_shrink" in chosen(facts).mesh}
    assert shrinks == {"translator", "chat", "labels", "small weights"}
    assert "stage_shrink" not in chosen(replace(CHAT, shares_data=True)).mesh


@pytest.mark.parametrize("name", ["default", "plain"])
@pytest.mark.parametrize(
    ("facts", "field", "value"),
    [
        (TEXTS, "batch", 64),
        (TEXTS, "momentum", 0.5),
        (TEXTS, "dropout", True),
        (TEXTS, "dropout", False),
        (IMAGES, "head", FIXED),
        (CHAT, "augment", True),
        (CHAT, "augment", False),
        (CHAT, "discounts_prompts", False),
    ],
)
def test_the_users_field_wins(name, facts, field, value):
    recipe = chosen(facts, {"name": name, field: value}).recipe
    assert (getattr(recipe, field), recipe.reasons[f"recipe.{field}"]) == (value, BY_USER)
    assert recipe.batch_follows_data == (field != "batch")


def test_the_rate_and_dropout_follow_the_users_head():
    recipe, mesh = chosen(FACTS["wide"], {"head": STOCK})
    assert (mesh["learning_rate"], recipe.dropout, recipe.new_pooler) == (3e-4, True, False)


@pytest.mark.parametrize("facts", [SKEWED, LABELS])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("learning_rate", 0.5),
        ("budget", 0.5),
        ("local_steps", 7),
        ("epochs", 6.0),
        ("stage_shrink", 0.0),
        ("proportional_batches", False),
        ("short_rounds", False),
        ("trust", True),
    ],
)
def test_the_users_mesh_parameter_wins(facts, name, value):
    recipe, mesh = chosen(facts, mesh={name: value})
    assert mesh[name] == value and recipe.reasons[f"mesh.{name}"].startswith(BY_USER)


@pytest.mark.parametrize("facts", [TEXTS, SKEWED, LABELS])
@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"mesh": {"local_steps": 10}}, "mesh.local_steps"),
        ({"mesh": {"budget": 0.5}}, "mesh.budget"),
        ({"has_link_budget": True}, "mesh.budget"),
    ],
)
def test_an_override_that_turns_off_short_rounds_says_so(facts, options, cause):
    recipe, mesh = chosen(facts, **options)
    assert recipe.reasons[cause] == "set by you; this turns off short rounds"
    assert not mesh.keys() & {"short_rounds", "round_wait_s", "short_rate_share"}
    assert "mesh.short_rounds" not in recipe.reasons


def test_an_override_that_turns_off_nothing_does_not_claim_to():
    assert chosen(CHAT, mesh={"local_steps": 10}).recipe.reasons["mesh.local_steps"] == BY_USER
    recipe, mesh = chosen(TEXTS, mesh={"budget": 0.5, "short_rounds": True})
    assert mesh["short_rounds"] and recipe.reasons["mesh.budget"] == BY_USER
    assert chosen(SKEWED, mesh={"local_steps": 0}) == chosen(SKEWED)


def test_the_users_rate_turns_off_the_higher_rate_of_short_rounds_and_says_so():
    assert chosen(LABELS).mesh["short_rate_share"] == 3
    recipe, mesh = chosen(LABELS, mesh={"learning_rate": 1e-3})
    assert mesh["short_rounds"] and "short_rate_share" not in mesh
    assert "turns off the higher rate" in recipe.reasons["mesh.learning_rate"]


@pytest.mark.parametrize(
    ("mode", "why"), [({"ends": False}, "has no end"), ({"is_secure": True}, "sizes are private")]
)
def test_a_mode_that_turns_off_proportional_batches_says_so(mode, why):
    recipe, mesh = chosen(TEXTS, **mode)
    assert "proportional_batches" not in mesh and why in recipe.reasons["mesh.proportional_batches"]


@pytest.mark.parametrize(
    ("facts", "field", "value"),
    [
        (TEXTS, "augment", True),
        (TEXTS, "new_pooler", True),
        (TEXTS, "outer_rate", 2.0),
        (FACTS["probe"], "batch", 8),
        (TRANSLATOR, "head", FIXED),
        (CHAT, "batch", 8),
        (FACTS["masked"], "augment", True),
    ],
)
def test_an_override_without_an_effect_is_refused(facts, field, value):
    with pytest.raises(RecipeError, match=f"recipe.{field} has no effect"):
        chosen(facts, {field: value})


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"head": SEPARATE}, "must be one of stock, fixed for this model"),
        ({"batch": "8"}, "must be an integer"),
        ({"momentum": 1.0}, "must be from 0 to 0.999"),
        ({"colour": 1}, "unknown setting"),
    ],
)
def test_an_invalid_override_is_refused(given, cause):
    with pytest.raises(RecipeError, match=cause):
        chosen(TEXTS, given)


def test_the_users_own_code_gets_no_rule():
    assert for_own_code({}) == for_own_code({"name": "default"}) == Recipe()
    with pytest.raises(RecipeError, match="has no effect"):
        for_own_code({"batch": 8})


def test_secure_aggregation_does_not_disclose_whether_labels_are_skewed():
    choices = chosen(SKEWED, is_secure=True)
    assert choices == chosen(TEXTS, is_secure=True)
    assert choices.mesh["short_rounds"] and choices.mesh.items() >= SECURE_PARAMETERS.items()


def test_differential_privacy_does_not_disclose_labels_or_sizes():
    private = FACTS["probe"]
    assert chosen(private) == chosen(replace(private, sizes=[10, 99], dominant_labels=["", ""]))
    assert not chosen(private).mesh.keys() & SPECIAL


@pytest.mark.parametrize(("ends", "steps"), [(True, USUAL_STEPS), (False, SECURE_STEPS)])
def test_each_secure_round_has_a_checkpoint(ends, steps):
    mesh = chosen(CHAT, ends=ends, is_secure=True).mesh
    assert (mesh["local_steps"], mesh["rounds_per_checkpoint"]) == (steps, 1)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("trust", True),
        ("round_wait_s", 5.0),
        ("staleness", 1),
        ("proportional_batches", True),
        ("warmup_local_steps", 2),
    ],
)
def test_what_secure_aggregation_excludes_is_refused(name, value):
    with pytest.raises(RecipeError, match=f"{name} .*secure aggregation"):
        chosen(TEXTS, mesh={name: value}, is_secure=True)
