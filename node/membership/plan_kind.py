"""Plan a new mesh for a built-in task (training/tasks): labels, trainable layers and run length."""

import json
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.membership import plan_privacy
from shoal.node.membership.task_recipe import task_recipe
from shoal.node.membership.training_threads import LARGE_PARAMETERS, threads_setting
from shoal.node.settings.hub import local_data, model_name
from shoal.serving.generation_settings import GENERATION_CONFIG
from shoal.training.models.config import BY_EPOCHS, BY_PROGRAMS, KIND
from shoal.training.models.files import as_trained
from shoal.training.models.flat_model import KEPT_TENSORS, tensors_to_keep
from shoal.training.models.lora import USUAL_ADAPTERS, Lora, base_files
from shoal.training.models.sharded_base import layers_of
from shoal.training.privacy.settings import require_private
from shoal.training.tasks.base import Kind
from shoal.training.tasks.dataset import Read, read_examples
from shoal.training.tasks.fixed_head import output_layer_name
from shoal.training.tasks.model import KindTask
from shoal.training.tasks.modules import (
    UNTIED,
    head_of,
    is_tied,
    last_layers,
    linear_layers,
    module_of,
)
from shoal.training.tasks.registry import KINDS, recognised
from shoal.training.tasks.seq2seq import LANGUAGE, SpeechToText
from shoal.training.user.installed_tasks import task_errors

LABELS_MAX = 4096
# The configuration key with the default batch size, so that members who join use the same one.
BATCH = "shoal_batch"
# The number of audio files used to detect the language.
LISTENED = 5
# Configuration keys that describe the model's previous task.
_FORMER = (
    "id2label",
    "label2id",
    "num_labels",
    "_num_labels",
    "problem_type",
    KEPT_TENSORS,
    BY_PROGRAMS,
    BY_EPOCHS,
    BATCH,
)


class Wishes(NamedTuple):
    """The user's task options: labels, top layers to fine-tune (0: all) and audio language."""

    labels: Sequence[str] = ()
    layers: int | None = None
    language: str = ""


class TaskPlan(NamedTuple):
    """A task, its checkpoint files, its mesh parameters and a sentence on which layers train."""

    task: KindTask
    files: dict[str, bytes]
    mesh: dict[str, Any]
    layers: str


def wanted_kind(
    config: Mapping[str, Any] | None, base: Path | None, source: str, task: str | None
) -> Kind | None:
    """Return the built-in task named by `task`, or else the inferred one, without labels yet."""
    if config is None or base is None:
        return None
    kind = recognised(config, local_data(source)) if task is None else KINDS.get(task)
    if kind is None:
        return None
    if source.startswith("builtin"):
        raise UserError(f"{kind.name} has no built-in data; pass your examples with --data")
    base_config = {name: value for name, value in as_trained(config).items() if name not in _FORMER}
    return kind(base_config | {KIND: kind.name}, base)


def plan_kind(
    kind: Kind,
    sources: Sequence[str],
    wishes: Wishes,
    adapters: Mapping[str, Any] | None,
    *,
    is_private: bool = False,
) -> TaskPlan:
    """Plan the mesh; raises TrainingError or UserError.

    `adapters` is a preset's [lora] table, {} for the default adapters, or None for no LoRA.
    """
    if is_private:
        require_private(kind.config, {})
        adapters = {**plan_privacy.ADAPTERS, **(adapters or {})}
        if not wishes.labels:
            raise UserError(
                "with differential privacy, list the labels with --labels A,B,C; reading them "
                "from the data could reveal a record that has a unique label"
            )
    if wishes.labels:
        kind = _with_labels(kind, wishes.labels)
    report_progress("reading the examples")
    with task_errors(kind.name):
        files = _files(kind)
        found = {each: read_examples(kind, each) for each in map(local_data, sources)}
    if not wishes.labels and (
        labels := {label for each in found.values() for label in each.labels}
    ):
        # Sorted, so that the order does not reveal which member has which label.
        kind = _with_labels(kind, sorted(labels))
    module = module_of(kind, kind.files, None)
    extra_config: dict[str, Any] = {UNTIED: not is_tied(module)} if module.can_generate() else {}
    language_note = ""
    generation = json.loads(files.get(GENERATION_CONFIG, "{}"))
    if isinstance(kind, SpeechToText) and generation.get("is_multilingual"):
        extra_config[LANGUAGE] = language = wishes.language or _language(
            kind, module, [*found.values()]
        )
        generation |= {"language": language, "task": "transcribe", "forced_decoder_ids": None}
        files[GENERATION_CONFIG] = json.dumps(generation, indent=2).encode()
        language_note = f", audio language {language} (--language)"
    total = sum(1 for _ in layers_of(module))
    count = max(1, round(kind.learning_share * total)) if wishes.layers is None else wishes.layers
    count = min(count or total, total)
    layers, head, lora = last_layers(module, count), head_of(module), None
    # DP-SGD samples its own batches, and has too few steps to train features for a fixed head.
    output = None if is_private else output_layer_name(module, head)
    fixed = [] if output is None else _weights_of(module, output)
    if adapters is not None:
        defaults = {
            **USUAL_ADAPTERS,
            "target_modules": [*linear_layers(layers)],
            "modules_to_save": head,
        }
        base = {"base": model_name(kind.files), "base_files": base_files(kind.files)}
        lora = Lora.from_json({**defaults, **base, **adapters})
        extra_config[KEPT_TENSORS] = _inner_weights(module, head) if is_private else fixed
    else:
        if count < total:
            module.requires_grad_(False)
            for name in (*layers, *head):
                module.get_submodule(name).requires_grad_()
        for name in fixed:
            module.get_parameter(name).requires_grad_(False)
        extra_config[KEPT_TENSORS] = tensors_to_keep(module)
    recipe = task_recipe(
        kind,
        [found[local_data(each)].pairs for each in sources],
        width=getattr(module.config, "hidden_size", None),
        trains="adapters" if lora is not None else "top" if count < total else "all",
    )
    if not is_private:
        extra_config |= {BY_EPOCHS: True, BATCH: recipe.batch}
    extra_config["architectures"] = [type(module).__name__]
    task = KindTask(type(kind)({**kind.config, **extra_config}, kind.files), kind.files, lora)
    task.sources = found
    if kind.labels != _pretrained_labels(kind):
        task.new_output_layer = output
    which = f"the top {count} of {total} layers" if count < total else f"all {total} layers"
    how = f"{'' if lora is None else 'LoRA on '}{which}, for {kind.name}{language_note}"
    return TaskPlan(task, files, recipe.mesh, f"{how}; change the number with --layers (0 for all)")


def kind_settings(
    config: Mapping[str, Any], chosen: Mapping[str, Any], nodes: int = 1
) -> dict[str, object]:
    """Return the defaults for node.toml that the operator has not set."""
    kind, planned = KINDS.get(str(config[KIND]), Kind), config.get(BATCH)
    # The configuration may come from another member, so its value is bounded.
    is_valid = isinstance(planned, int) and 1 <= planned <= kind.batch_range[1]
    size = planned if is_valid else kind.batch
    batch = {} if "train.batch" in chosen else {"train.batch": size}
    return {**batch, **threads_setting(chosen, LARGE_PARAMETERS, nodes)}


def _weights_of(module: Any, part: str) -> list[str]:
    return [name for name, _ in module.get_submodule(part).named_parameters(prefix=part)]


def _pretrained_labels(kind: Kind) -> list[str]:
    """Return the labels of the pretrained model's own head, in its order."""
    return type(kind)(json.loads((kind.files / "config.json").read_bytes()), kind.files).labels


def _inner_weights(module: Any, head: Sequence[str]) -> list[str]:
    """Return the head's weights below its last layer. With DP, their noise outweighs their use."""
    return [
        name
        for part in head
        for name, each in module.get_submodule(part).named_parameters(prefix=part)
        if len(each) != module.config.num_labels
    ]


def _with_labels(kind: Kind, labels: Sequence[str]) -> Kind:
    outputs = kind.outputs_for([*dict.fromkeys(labels)])
    if not 2 <= len(outputs) <= LABELS_MAX:
        raise UserError(
            f"a mesh needs 2 to {LABELS_MAX:,} labels, but found {len(outputs):,}; list the "
            "labels of all current and future members with --labels A,B,C"
        )
    if sorted(pretrained := _pretrained_labels(kind)) == sorted(outputs):
        # The model already has a head for these labels, whose rows are in this order.
        outputs = pretrained
    named = {
        "id2label": {str(number): label for number, label in enumerate(outputs)},
        "label2id": {label: number for number, label in enumerate(outputs)},
    }
    return type(kind)({**kind.config, **named}, kind.files)


def _files(kind: Kind) -> dict[str, bytes]:
    """Return the processor's files as it saves them, so that they name their own classes."""
    with tempfile.TemporaryDirectory() as place:
        kind.processor.save_pretrained(place)
        paths = [*Path(place).iterdir(), *kind.files.glob(GENERATION_CONFIG)]
        return {each.name: each.read_bytes() for each in paths if each.is_file()}


def _language(kind: SpeechToText, module: Any, sources: Sequence[Read]) -> str:
    """Return the language that the model detects most often in the first audio files."""
    audio_files = [each.inputs for each in sources[0].pairs[:LISTENED]]
    with torch.no_grad():
        tokens = module.detect_language(**kind.features(audio_files))
    return str(kind.processor.decode([Counter(tokens.tolist()).most_common(1)[0][0]])).strip("<|>")
