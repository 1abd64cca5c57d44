"""The recipe of a mesh of genesis format 2 to 7, which kept it in its model's configuration.

No other file reads these keys. Two of them switched on local rules that no longer exist.
"""

from collections.abc import Mapping
from typing import Any

from shoal.recipe.recipe import DEFAULT, FIXED, RANGES, SEPARATE, STOCK, Recipe

KEYS = frozenset(
    f"shoal_{name}"
    for name in (
        *("by_epochs", "data_rules", "batch", "gain", "sampled_gain", "exact_speeds"),
        *("output_factor", "counts_prompt_start", "relative_rates", "balanced_labels"),
    )
)


def recipe_of(config: Mapping[str, Any], *, is_task: bool, has_labels: bool) -> Recipe:
    """Translate the configuration of a built-in task or another model; raises RecipeError."""
    marks = {key.removeprefix("shoal_"): config[key] for key in KEYS & config.keys()}
    fine_tunes, step = marks.get("by_epochs") is True, marks.get("output_factor")
    is_classifier, batch = fine_tunes and has_labels, marks.get("batch")
    has_batch = is_task and type(batch) is int and 0 <= batch <= RANGES["batch"][1]
    return Recipe.from_json(
        {
            "name": DEFAULT,
            "fine_tunes": fine_tunes,
            "momentum": 0.5 if fine_tunes else 0.9,
            "batch": batch if has_batch else 0,
            "head": SEPARATE if isinstance(step, float) else FIXED if is_classifier else STOCK,
            "head_step": step if isinstance(step, float) else 0.0,
            "dropout": not is_classifier,
            "damps_one_label": is_classifier,
            "augment": True,
            "replay": 0.0 if fine_tunes else 0.2,
            "discounts_prompts": bool(marks.get("counts_prompt_start")),
            "legacy_data_rules": marks.get("data_rules") is not True,
            "outer_rate": marks.get("gain", 0.0) if is_task else 0.0,
            "samples_rounds": not is_task and marks.get("sampled_gain") is True,
            "ignores_timing": is_task and marks.get("exact_speeds") is not True,
        }
    )
