"""Read the initial weights for `shoal.create_mesh` from a module, arrays or files."""

import json
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from shoal.node.common.errors import UserError
from shoal.node.creation.model_source import read_model_config
from shoal.node.creation.user_adapters import UserAdapters, embeddings_of, user_adapters
from shoal.node.settings.hub import local_model
from shoal.node.storage.checkpoints import ADAPTER_CONFIG
from shoal.training.client.compatibility import describe
from shoal.training.client.local import Local, is_local, patterns_of, require_matches
from shoal.training.client.plain_names import plain_name
from shoal.training.client.tensor_names import named_tensors, saved_name, unwrapped
from shoal.training.lm.generation_settings import GENERATION_CONFIG
from shoal.training.lm.plan import with_tokenizer
from shoal.training.lm.tokenizer_files import has_tokenizer, model_files
from shoal.training.lora import Lora
from shoal.training.models.build import QUANTIZATION
from shoal.training.models.config import BY_PROGRAMS, LOCAL, as_trained
from shoal.training.user.program_workload import class_of

Model = torch.nn.Module | Mapping[str, Any] | str | Path
# Files that `pipeline` needs for images, audio and text generation.
PROCESSOR_FILES = ("*processor_config.json", "normalizer.json", GENERATION_CONFIG)
_INTEGERS = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


class Saves(Protocol):
    """A Transformers tokenizer or processor."""

    def save_pretrained(self, directory: str, /) -> Any:
        """Write its files."""


class UserWeights(NamedTuple):
    """Tensors by name and the other files of a checkpoint. `base` is the adapters' base model.

    `constants` are never trained, and float32 weights cannot hold them. `untrained` names those of
    `tensors` that are buffers or frozen parameters.
    """

    tensors: dict[str, torch.Tensor]
    constants: dict[str, torch.Tensor]
    untrained: frozenset[str]
    config: Mapping[str, Any]
    files: Mapping[str, bytes]
    lora: Lora | None = None
    base: Path | None = None


def user_weights(model: Model, processor: Saves | None, local: Local | None = ()) -> UserWeights:
    """Read a model, without the tensors that match `local`; raises UserError or TrainingError."""
    try:
        patterns = patterns_of(local)
    except ValueError as error:
        raise UserError(str(error)) from None
    if isinstance(model, torch.nn.Module):
        weights = _of_module(unwrapped(model), has_local=bool(patterns))
    elif isinstance(model, Mapping):
        weights = _of_arrays(model)
    else:
        weights = _of_path(local_model(Path(model)) or Path(model), has_local=bool(patterns))
    if patterns:
        weights = _without_local(weights, patterns)
    if processor is None:
        return weights
    with tempfile.TemporaryDirectory() as directory:
        processor.save_pretrained(directory)
        return weights._replace(files={**weights.files, **_files(Path(directory))})


def _without_local(weights: UserWeights, patterns: list[str]) -> UserWeights:
    named = weights.tensors | weights.constants
    try:
        require_matches(patterns, named)
    except ValueError as error:
        raise UserError(str(error)) from None
    # A tied tensor is local under all of its names.
    local = {id(each) for name, each in named.items() if is_local(name, patterns)}
    tensors = {name: each for name, each in weights.tensors.items() if id(each) not in local}
    if weights.tensors and not tensors:
        raise UserError("`local` matches every weight of the model, so there is nothing to share")
    return weights._replace(
        tensors=tensors,
        constants={name: each for name, each in weights.constants.items() if id(each) not in local},
        untrained=weights.untrained.intersection(tensors),
        config={**weights.config, LOCAL: patterns},
    )


def _of_arrays(arrays: Mapping[str, Any], untrained: Collection[str] = ()) -> UserWeights:
    """Sort arrays into weights and constants. Arrays do not tell whether they are trained."""
    tensors, constants = {}, {}
    for name, each in arrays.items():
        try:
            tensor = each if isinstance(each, torch.Tensor) else torch.from_numpy(np.array(each))
        except (TypeError, ValueError):
            raise UserError(
                f"the value of {name} is not a numeric array; pass a dictionary that maps each "
                "name to one array"
            ) from None
        if not tensor.numel():
            continue
        if tensor.dtype in _INTEGERS or _is_float_constant(tensor, name in untrained):
            constants[name] = tensor
        elif tensor.dtype in (torch.uint16, torch.uint32):
            # The schema has no such types.
            constants[name] = tensor.long()
        elif tensor.is_floating_point():
            tensors[name] = tensor
    frozen = frozenset(untrained).intersection(tensors)
    return UserWeights(tensors, constants, frozen, {BY_PROGRAMS: True}, {})


def _is_float_constant(tensor: torch.Tensor, is_untrained: bool) -> bool:
    if not tensor.is_floating_point():
        return False
    single = tensor.detach().float()
    if not is_untrained:
        # Nothing trains a mask with minus infinity, whereas other such values mean divergence.
        return not tensor.requires_grad and bool(single.isneginf().any())
    is_rounded = tensor.dtype == torch.float64 and not torch.equal(single.double(), tensor)
    return is_rounded or not single.isfinite().all()


def _of_tensors(tensors: Mapping[str, torch.Tensor]) -> UserWeights:
    """Like `_of_arrays`, for a module's own parameters and buffers."""
    return _of_arrays(tensors, {name for name, each in tensors.items() if not each.requires_grad})


def _of_module(module: Any, *, has_local: bool = False) -> UserWeights:
    if any(hasattr(each, "device_mesh") for each in module.parameters()):
        raise UserError("the model is sharded; create the mesh before calling fully_shard")
    if (adapters := user_adapters(module)) is not None:
        return _of_adapters(adapters, has_local)
    # Transformers restores the ties that a model declares. A checkpoint needs a copy for any other.
    declared = getattr(module, "all_tied_weights_keys", None)
    buffers = {id(each) for each in module.state_dict(keep_vars=True).values()}
    tensors, seen = {}, set()
    for full_name, each in named_tensors(module):
        name = saved_name(module, full_name)
        needs_copy = declared is not None and name not in (*declared, *declared.values())
        is_saved = isinstance(each, torch.nn.Parameter) or id(each) in buffers
        if is_saved and (id(each) not in seen or needs_copy):
            tensors[name] = each
        seen.add(id(each))
    config = _config(module) | describe(module)
    return _of_tensors(tensors)._replace(config=config, files=_generation_file(module))


def _of_adapters(adapters: UserAdapters, has_local: bool) -> UserWeights:
    model, lora, base, tensors = adapters
    weights = _of_tensors(tensors)._replace(lora=lora, base=base)
    is_language_model = type(model).__name__.endswith(("LM", "LMHeadModel"))
    if is_language_model and not has_local and all(".lora_" in name for name in tensors):
        # Members may also train these adapters with Shoal's own loop.
        config, _, files = with_tokenizer(read_model_config(base / "config.json"), base)
        return weights._replace(config=config, files=files)
    config, embeddings = _config(model), embeddings_of(model)
    config.pop(QUANTIZATION, None)
    files = _generation_file(model)
    if not {*map(id, embeddings)} & {*map(id, tensors.values())}:
        # Otherwise the base model's tokenizer may lack tokens.
        files = _files(base) | files
    elif len(embeddings) == 2:
        config["tie_word_embeddings"] = embeddings[0] is embeddings[1]
    return weights._replace(config=config, files=files)


def _config(module: Any) -> dict[str, Any]:
    config = {"architectures": [type(module).__name__], BY_PROGRAMS: True}
    if not hasattr(getattr(module, "config", None), "to_json_string"):
        return config
    return as_trained(json.loads(module.config.to_json_string(use_diff=False))) | config


def _generation_file(module: Any) -> dict[str, bytes]:
    generation = getattr(module, "generation_config", None)
    return {} if generation is None else {GENERATION_CONFIG: generation.to_json_string().encode()}


def _of_path(path: Path, *, has_local: bool) -> UserWeights:
    if (path / ADAPTER_CONFIG).is_file():
        from peft import AutoPeftModel, AutoPeftModelForCausalLM, PeftConfig

        task = PeftConfig.from_pretrained(str(path)).task_type
        if task not in (None, "CAUSAL_LM"):
            raise UserError(
                f"the adapters in {path} do not describe their model's head; load them with "
                "PeftModel.from_pretrained(model, PATH, is_trainable=True) and pass the result"
            )
        opener: Any = AutoPeftModelForCausalLM if task else AutoPeftModel
        return _of_module(opener.from_pretrained(str(path), is_trainable=True), has_local=has_local)
    parts = sorted(path.glob("*.safetensors")) if path.is_dir() else [path]
    if not parts:
        raise UserError(f"{path} has no .safetensors file, the only format that Shoal reads")
    config = read_model_config(path / "config.json") if (path / "config.json").is_file() else {}
    try:
        if (model_class := class_of(config)) is not None:
            # Tensor names in the files may differ from those in the module that programs train.
            weights = _of_module(_load(model_class, path, parts))
        else:
            weights = _of_arrays({n: each for part in parts for n, each in load_file(part).items()})
            weights = weights._replace(config={**as_trained(config), **weights.config})
    except (OSError, SafetensorError) as error:
        raise UserError(f"{path} cannot be read as safetensors: {error}") from None
    return weights._replace(files={**weights.files, **_files(path)})


def _load(model_class: Any, directory: Path, parts: list[Path]) -> Any:
    """Load a Transformers model, which may have been saved from inside a wrapper."""
    module, report = model_class.from_pretrained(
        directory, local_files_only=True, output_loading_info=True
    )
    if all(plain_name(name) == name for name in report["unexpected_keys"]):
        return module
    # Transformers has not recognised these names, and has left the weights random.
    tensors = {plain_name(n): each for part in parts for n, each in load_file(part).items()}
    return model_class.from_pretrained(None, config=module.config, state_dict=tensors)


def _files(directory: Path) -> dict[str, bytes]:
    others = [each for pattern in PROCESSOR_FILES for each in directory.glob(pattern)]
    files = model_files(directory) if has_tokenizer(directory) else {}
    return files | {each.name: each.read_bytes() for each in others}
