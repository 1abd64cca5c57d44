"""Open a checkpoint directory: configuration, weights or adapters, tokenizer; or a task."""

import io
from collections.abc import Mapping
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any, cast

import torch

from shoal.node.common.errors import PeerError, UserError
from shoal.node.models.model_files import no_checkpoint, read_configuration
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings
from shoal.node.storage.checkpoint_dirs import GGUF_WEIGHTS, reading
from shoal.node.storage.checkpoints import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MODEL_WEIGHTS
from shoal.node.storage.genesis import parse_document
from shoal.serving.generation_settings import GENERATION_CONFIG
from shoal.training.compress import low_rank
from shoal.training.lm.tokenizer import Tokenizer, load_tokenizer
from shoal.training.models.adapters import adapted_model
from shoal.training.models.build import build_model, load_model
from shoal.training.models.config import KIND, is_by_programs
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.lora import Lora, require_base
from shoal.training.models.weights_file import read_weights
from shoal.training.tasks.base import Kind
from shoal.training.tasks.model import KindModel, KindTask
from shoal.training.tasks.modules import module_of
from shoal.training.tasks.registry import task_of
from shoal.training.user.task_name import TaskName
from shoal.training.user.task_workload import open_task


def open_model(directory: Path, base: Path | None = None) -> tuple[FlatModel, Tokenizer]:
    """Return the language model with the checkpoint's weights, on the CPU.

    Opens what `shoal compress` and `shoal average` wrote too, and any model of transformers.

    base: directory of the base model for a checkpoint of adapters.
    Raises DamagedError or TrainingError for a directory that is not a checkpoint, or a base other
    than the one in the genesis; UserError if the model does not produce text.
    """
    config = read_configuration(directory)
    if (task := TaskName.of(config)) is not None:
        raise UserError(
            f'{directory} is a checkpoint of the task "{task.name}", which does not generate '
            "text; open it with shoal.load(DIR) in Python"
        )
    if KIND in config:
        raise UserError(
            f"{directory} is a model for {config[KIND]!s:.60}, not a language model; use `shoal "
            "serve`, or load it with transformers"
        )
    lora = _adapters_of(directory)
    if (directory / GGUF_WEIGHTS).is_file():
        return FlatModel(_read_gguf(directory)), load_tokenizer(directory)
    if config.get("model_type") == low_rank.TYPE:
        name, model = MODEL_WEIGHTS, FlatModel(low_rank.build(config))
    elif not (directory / "genesis.json").is_file():
        return FlatModel(load_model(config, directory)), load_tokenizer(directory)
    elif lora is None:
        name, model = MODEL_WEIGHTS, FlatModel(build_model(config, seed=0))
    else:
        checked = require_base(lora, None if base is None else str(base))
        name, model = ADAPTER_WEIGHTS, FlatModel(adapted_model(config, lora, checked, seed=0))
    model.flat.copy_(read_weights(directory / name, model))
    return model, load_tokenizer(directory)


def open_kind(directory: Path, base: Path | None) -> tuple[Kind, Any]:
    """Return the built-in task of a checkpoint, such as classification, and its module on the CPU.

    base: as in `open_model`. Raises DamagedError or TrainingError.
    """
    kind, lora = task_of(read_configuration(directory), directory), _adapters_of(directory)
    if lora is None:
        return kind, module_of(kind, directory, None).eval()
    model = KindModel(
        KindTask(kind, require_base(lora, None if base is None else str(base)), lora), seed=0
    )
    model.flat.copy_(read_weights(directory / ADAPTER_WEIGHTS, model))
    return kind, model.module.eval()


def _adapters_of(directory: Path) -> Lora | None:
    if not (directory / ADAPTER_CONFIG).exists():
        return None
    try:
        return parse_document((directory / "genesis.json").read_bytes()).lora
    except (OSError, PeerError) as error:
        raise no_checkpoint(directory, error) from None


def _read_gguf(directory: Path) -> torch.nn.Module:
    from transformers import AutoConfig, AutoModelForCausalLM

    try:
        # It draws progress bars, whatever its settings are.
        with redirect_stderr(io.StringIO()):
            module = AutoModelForCausalLM.from_pretrained(
                directory,
                gguf_file=GGUF_WEIGHTS,
                # The GGUF file alone lacks GPT-2's number of positions.
                config=AutoConfig.from_pretrained(directory, local_files_only=True),
                local_files_only=True,
                dtype=torch.float32,
            )
    except ImportError:
        raise UserError(
            "GGUF support is not installed; run pip install '.[serve]' in a clone of Shoal"
        ) from None
    assert isinstance(module, torch.nn.Module)
    return module


def load(directory: str | Path, task: str | None = None) -> torch.nn.Module:
    """Load a checkpoint as a `torch.nn.Module` on the CPU, in evaluation mode.

    Args:
        directory: A checkpoint directory, or a node directory for its best checkpoint (the newest
            if none has been evaluated).
        task: `module:Class` to import, if the mesh trains a task that no installed package
            registers.

    Returns:
        The model with the checkpoint's weights. A language model is a Transformers model whose
        `name_or_path` is the checkpoint directory, which also contains the tokenizer.

    Raises:
        UserError, TrainingError: If the directory is not a checkpoint, or the task is missing or
            has another version.
    """
    with reading(Path(directory)) as place:
        config = read_configuration(place)
        if TaskName.of(config) is not None:
            return open_task(place, config, task).module
        if KIND in config:
            return cast(torch.nn.Module, open_kind(place, own_base(place, None))[1])
        if is_by_programs(config):
            return _of_transformers(place, config)
        model, _ = open_model(place, own_base(place, None))
        module: Any = model.module.eval()
        module.name_or_path = str(place)
        if (place / GENERATION_CONFIG).is_file():
            module.generation_config = module.generation_config.from_pretrained(place)
        return model.module


def class_of(config: Mapping[str, Any]) -> Any:
    """Return the class of transformers that a configuration names, or None."""
    if "model_type" not in config or not config.get("architectures"):
        return None
    import transformers

    kind = getattr(transformers, str(config["architectures"][0]), None)
    is_model = isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)
    return kind if is_model else None


def _of_transformers(directory: Path, config: Mapping[str, Any]) -> torch.nn.Module:
    """Return a model trained by user programs, if it is a Transformers model."""
    if (kind := class_of(config)) is None:
        named = "".join(f" of the module {name}" for name in config.get("architectures") or ())
        raise UserError(
            f"{directory} is a checkpoint{named} trained by a user program; build the model in "
            f"that program and load {MODEL_WEIGHTS} with "
            "load_state_dict(safetensors.torch.load_file(FILE), strict=False)"
        )
    module: torch.nn.Module = kind.from_pretrained(directory, local_files_only=True).eval()
    return module


def own_base(directory: Path, named: Path | None) -> Path | None:
    """Return the given base model, or else the one in the settings of the directory's node, or
    None.
    """
    if named is not None:
        return named
    settings = own_settings(directory)
    return Path(settings.train.base) if settings and settings.train.base else None


def own_settings(directory: Path) -> Settings | None:
    """Return the settings of a node directory, or of the node that a checkpoint belongs to."""
    place = directory.resolve()
    nodes = (each for each in (place, place.parent.parent) if (each / CONFIG_NAME).exists())
    return next(map(load_settings, nodes), None)
