"""Read the initial weights for `shoal.create_mesh` from a module, arrays or files."""

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from shoal.node.common.errors import UserError
from shoal.node.creation.model_source import read_model_config
from shoal.node.creation.user_adapters import user_adapters
from shoal.node.settings.hub import local_model
from shoal.node.storage.checkpoints import ADAPTER_CONFIG
from shoal.serving.generation_settings import GENERATION_CONFIG
from shoal.training.lm.plan import with_tokenizer
from shoal.training.lm.tokenizer_files import has_tokenizer, model_files
from shoal.training.lora import Lora
from shoal.training.models.config import BY_PROGRAMS, as_trained
from shoal.training.user.program_workload import class_of

Model = torch.nn.Module | Mapping[str, Any] | str | Path
# Files that `pipeline` needs for images, audio and text generation.
PROCESSOR_FILES = ("*processor_config.json", "normalizer.json", GENERATION_CONFIG)


class Saves(Protocol):
    """A Transformers tokenizer or processor."""

    def save_pretrained(self, directory: str, /) -> Any:
        """Write its files."""


class UserWeights(NamedTuple):
    """Tensors by name and the other files of a checkpoint. `base` is the adapters' base model."""

    tensors: dict[str, torch.Tensor]
    config: Mapping[str, Any]
    files: Mapping[str, bytes]
    lora: Lora | None = None
    base: Path | None = None


def user_weights(model: Model, processor: Saves | None) -> UserWeights:
    """Read a model; raises UserError or TrainingError."""
    if isinstance(model, torch.nn.Module):
        weights = _of_module(model)
    elif isinstance(model, Mapping):
        weights = _of_arrays(model)
    else:
        weights = _of_path(local_model(Path(model)) or Path(model))
    if processor is None:
        return weights
    with tempfile.TemporaryDirectory() as directory:
        processor.save_pretrained(directory)
        return weights._replace(files={**weights.files, **_files(Path(directory))})


def _of_arrays(arrays: Mapping[str, Any]) -> UserWeights:
    tensors = {}
    for name, each in arrays.items():
        try:
            tensor = each if isinstance(each, torch.Tensor) else torch.from_numpy(np.array(each))
        except (TypeError, ValueError):
            raise UserError(
                f"the value of {name} is not a numeric array; pass a dictionary that maps each "
                "name to one array"
            ) from None
        # Integer tensors are counters or indices and are not trained.
        if tensor.is_floating_point() and tensor.numel():
            tensors[name] = tensor
    return UserWeights(tensors, {BY_PROGRAMS: True}, {})


def _of_module(module: Any) -> UserWeights:
    if (adapters := user_adapters(module)) is not None:
        lora, base, tensors = adapters
        config, _, files = with_tokenizer(read_model_config(base / "config.json"), base)
        return UserWeights(tensors, config, files, lora, base)
    saved = module.state_dict().keys()
    buffers = {name: each for name, each in module.named_buffers() if name in saved}
    config = {"architectures": [type(module).__name__], BY_PROGRAMS: True}
    if hasattr(getattr(module, "config", None), "to_json_string"):
        config = as_trained(json.loads(module.config.to_json_string(use_diff=False))) | config
    generation = getattr(module, "generation_config", None)
    files = {} if generation is None else {GENERATION_CONFIG: generation.to_json_string().encode()}
    return UserWeights(_of_arrays(dict(module.named_parameters()) | buffers).tensors, config, files)


def _of_path(path: Path) -> UserWeights:
    if (path / ADAPTER_CONFIG).is_file():
        from peft import AutoPeftModel, AutoPeftModelForCausalLM, PeftConfig

        is_causal = PeftConfig.from_pretrained(str(path)).task_type == "CAUSAL_LM"
        opener: Any = AutoPeftModelForCausalLM if is_causal else AutoPeftModel
        return _of_module(opener.from_pretrained(str(path), is_trainable=True))
    parts = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    if not parts:
        raise UserError(f"{path} has no .safetensors file, the only format that Shoal reads")
    config = read_model_config(path / "config.json") if (path / "config.json").is_file() else {}
    try:
        if (model_class := class_of(config)) is not None:
            # Tensor names in the files may differ from those in the module that programs train.
            weights = _of_module(model_class.from_pretrained(path, local_files_only=True))
        else:
            weights = _of_arrays({n: each for part in parts for n, each in load_file(part).items()})
            weights = weights._replace(config={**as_trained(config), **weights.config})
    except (OSError, SafetensorError) as error:
        raise UserError(f"{path} cannot be read as safetensors: {error}") from None
    return weights._replace(files={**weights.files, **_files(path)})


def _files(directory: Path) -> dict[str, bytes]:
    others = [each for pattern in PROCESSOR_FILES for each in directory.glob(pattern)]
    files = model_files(directory) if has_tokenizer(directory) else {}
    return files | {each.name: each.read_bytes() for each in others}
