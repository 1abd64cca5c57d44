"""Create causal and masked language models of transformers from their configuration.

A configuration may come from a stranger, so keys that make transformers load or run other code are
refused, and the size is measured on torch's "meta" device before allocating memory.
"""

import difflib
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from shoal.training.errors import TrainingError
from shoal.training.lm.tokenizer import Tokenizer
from shoal.training.models.config import MASKED_SUFFIX, is_masked_lm, names_other_code
from shoal.training.models.flat_model import KEPT_TENSORS, context_length, tensors_to_keep
from shoal.training.models.sharded_base import layers_of

# The manifest of a checkpoint names at most this many; memory sets a lower limit.
PARAMETERS_MAX = 1 << 33
LAYERS_MAX = 1024
ADAPTER_CONFIG = "adapter_config.json"
QUANTIZATION = "quantization_config"


def count_parameters(config: Mapping[str, Any]) -> int:
    """Return the number of a model's parameters; raises TrainingError as `build_model`.

    Allocates no memory for weights.
    """
    return sum(parameter.numel() for parameter in outline(config).parameters())


def outline(config: Mapping[str, Any]) -> torch.nn.Module:
    """Return a language model on torch's meta device, where tensors have shapes but no data.

    Raises TrainingError like `build_model`.
    """
    masked = is_masked_lm(config)
    parsed = _parse_config(config, masked)
    with torch.device("meta"):
        return _construct(parsed, masked)


def build_model(config: Mapping[str, Any], seed: int) -> torch.nn.Module:
    """Return a language model with new float32 weights initialised from `seed`.

    The configuration's architectures decide whether it is masked or causal. Preserves the global
    random state. Raises TrainingError for a configuration that transformers does not know, that
    names other code, or that is too large.
    """
    masked = is_masked_lm(config)
    parsed = _parse_config(config, masked)
    with torch.device("meta"):
        size = sum(parameter.numel() for parameter in _construct(parsed, masked).parameters())
    if size > PARAMETERS_MAX:
        raise TrainingError(
            f"the model has {size} parameters, but at most {PARAMETERS_MAX} are supported"
        )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return _construct(parsed, masked).float()


def load_model(
    config: Mapping[str, Any], directory: Path, dtype: torch.dtype = torch.float32
) -> torch.nn.Module:
    """Load a language model from a directory.

    Raises TrainingError as `build_model`, and if the safetensors files in `directory` do not match
    the configuration.
    """
    masked = is_masked_lm(config)
    parsed = _parse_config(config, masked)
    if (directory / ADAPTER_CONFIG).exists():
        raise TrainingError(
            f"{directory} holds only an adapter; specify the directory of a full model"
        )
    with torch.device("meta"):
        size = sum(parameter.numel() for parameter in _construct(parsed, masked).parameters())
    # A value takes at least one byte, so this limits the memory that a configuration can allocate.
    if size > sum(path.stat().st_size for path in directory.glob("*.safetensors")):
        raise TrainingError(
            f"{directory}: its safetensors files hold fewer than the model's {size} parameters"
        )
    from transformers.utils import logging

    transformers_log: Any = logging
    # Progress bars are unreadable in logs.
    transformers_log.disable_progress_bar()
    try:
        with torch.random.fork_rng(devices=[]), offline():
            module, loading = _factory(masked).from_pretrained(
                directory,
                config=parsed,
                dtype=dtype,
                use_safetensors=True,
                local_files_only=True,
                output_loading_info=True,
            )
    except Exception as error:
        raise TrainingError(f"{directory}: {one_line(error)}") from None
    assert isinstance(module, torch.nn.Module)
    # Tensors that are not trained are computed from the configuration.
    learned = {name for name, each in module.named_parameters() if each.requires_grad}
    if missing := sorted(learned.intersection(loading["missing_keys"])):
        raise TrainingError(f"{directory}: its weight files lack the tensor {missing[0]}")
    name, saved = type(module).__name__, config.get("architectures") or []
    if name not in saved and (more := sorted(loading["unexpected_keys"])):
        raise TrainingError(
            f"{directory}: its files contain the tensor {more[0]}, which a {name} does not have; "
            "the saved model is a "
            f"{', '.join(map(str, saved)) or 'model of another kind'}"
        )
    return module


def with_mask_token(config: Mapping[str, Any], tokenizer: Tokenizer) -> dict[str, Any]:
    """Return the configuration with the mask token of a masked model, by default the tokenizer's.

    Raises TrainingError if neither has one.
    """
    if not is_masked_lm(config) or "mask_token_id" in config:
        return dict(config)
    if tokenizer.mask_token is None:
        raise TrainingError(
            "the tokenizer has no [MASK] or <mask>; set mask_token_id in the model configuration"
        )
    return {**config, "mask_token_id": tokenizer.mask_token}


def with_kept_tensors(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration with the names of tensors that the model uses but does not train.

    Raises TrainingError as `build_model`.
    """
    names = tensors_to_keep(outline(config))
    rest = {name: value for name, value in config.items() if name != KEPT_TENSORS}
    return {**rest, KEPT_TENSORS: names} if names else rest


def context_length_of(config: Mapping[str, Any]) -> int | None:
    """Return the maximum sequence length of a model with this configuration; None if unlimited.

    Raises TrainingError as `build_model`; allocates no memory for weights.
    """
    return context_length(outline(config))


def hidden_layers(config: Mapping[str, Any]) -> list[str]:
    """Return the last parts of the names of a model's linear layers, without its output layer.

    Raises TrainingError as `build_model`; allocates no memory for weights.
    """
    from transformers.pytorch_utils import Conv1D

    module: Any = outline(config)
    output = module.get_output_embeddings()
    found = {
        name.rpartition(".")[2]
        for name, each in module.named_modules()
        if isinstance(each, torch.nn.Linear | Conv1D) and each is not output
    }
    return sorted(found)


def layer_count(config: Mapping[str, Any]) -> int:
    """Return the number of a model's hidden layers; raises and allocates as `hidden_layers`."""
    return sum(1 for _ in layers_of(outline(config)))


def set_attention(module: torch.nn.Module, name: str) -> None:
    """Select a language model's attention implementation by its name in transformers.

    Raises TrainingError if the model or this machine does not support it.
    """
    model: Any = module
    try:
        with offline():
            model.set_attn_implementation(name)
        if model.config._attn_implementation != name:
            raise ValueError("the model ignores the requested attention implementation")
    except (AttributeError, ImportError, ValueError) as error:
        raise TrainingError(
            f"{type(module).__name__} cannot use attention = {name}: "
            f"{one_line(error).partition('. ')[0]}"
        ) from None


@contextmanager
def offline() -> Iterator[None]:
    """Keep transformers offline: weights come from the mesh or from a directory."""
    from huggingface_hub import constants

    before, constants.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE, True
    try:
        yield
    finally:
        constants.HF_HUB_OFFLINE = before


def _factory(masked: bool) -> Any:
    from transformers import AutoModelForCausalLM, AutoModelForMaskedLM

    return AutoModelForMaskedLM if masked else AutoModelForCausalLM


def _construct(parsed: Any, masked: bool) -> torch.nn.Module:
    try:
        with offline():
            module = _factory(masked).from_config(parsed)
    except Exception as error:  # transformers does not document what it raises.
        raise TrainingError(
            f"transformers cannot build a model from this configuration: {one_line(error)}"
        ) from None
    assert isinstance(module, torch.nn.Module)
    return module


def parsed_config(config: Mapping[str, Any]) -> Any:
    """Parse any model's configuration with transformers. Raises TrainingError."""
    _prepare_transformers()
    from transformers import AutoConfig

    refused = sorted(key for key in _keys(config) if names_other_code(key) or key == QUANTIZATION)
    if refused:
        raise TrainingError(f"the model configuration may not set {', '.join(refused)}")
    values = dict(config)
    try:
        parsed = AutoConfig.for_model(str(values.pop("model_type", "")), **_with_floats(values))
    except Exception as error:
        raise TrainingError(
            f"transformers cannot build a model from this configuration: {one_line(error)}"
        ) from None
    if not 1 <= int(getattr(parsed, "num_hidden_layers", 1)) <= LAYERS_MAX:
        raise TrainingError(f"num_hidden_layers must be from 1 to {LAYERS_MAX}")
    return parsed


def _prepare_transformers() -> None:
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    # Some types of models fetch kernels by themselves.
    os.environ.setdefault("USE_HUB_KERNELS", "0")


def _parse_config(config: Mapping[str, Any], masked: bool) -> Any:
    _prepare_transformers()
    from transformers.models.auto import modeling_auto

    model_type = str(config.get("model_type", ""))
    masked_names = modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    known = masked_names if masked else modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    if model_type not in known:
        kind, some = ("masked", ["bert"]) if masked else ("causal", ["gpt2", "llama"])
        similar = difflib.get_close_matches(model_type, sorted(known), n=3, cutoff=0.5)
        raise TrainingError(
            f'transformers has no {kind} language model of model_type "{model_type}"; '
            f"{'similar types' if similar else 'examples'} are {', '.join(similar or some)}"
        )
    parsed = parsed_config(config)
    if hasattr(parsed, "rescale_every"):
        # RWKV would halve some weights in place, which is only meant for float16.
        parsed.rescale_every = 0
    looks_both_ways = masked_names.get(model_type, "").endswith(MASKED_SUFFIX)
    if masked:
        _require_mask_token(config.get("mask_token_id"), int(getattr(parsed, "vocab_size", 0)))
    elif looks_both_ways and not getattr(parsed, "is_decoder", False):
        # It would see the tokens that it has to predict, and only learn to copy them.
        raise TrainingError(
            f'a {model_type} is bidirectional; in config.json, set "architectures": '
            f'["{masked_names[model_type]}"] to train a masked language model, or "is_decoder": '
            "true to train a causal one"
        )
    return parsed


def _keys(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the keys of a configuration and of its nested configurations."""
    for key, value in config.items():
        yield key
        if isinstance(value, Mapping):
            yield from _keys(value)


def _with_floats(content: Any) -> Any:
    """Restore infinities, which transformers writes as objects, since JSON lacks them."""
    if isinstance(content, Mapping):
        if content.keys() == {"__float__"}:
            return float(str(content["__float__"])[:20])
        return {name: _with_floats(value) for name, value in content.items()}
    return [_with_floats(each) for each in content] if isinstance(content, list) else content


def _require_mask_token(token: object, vocabulary_size: int) -> None:
    if type(token) is not int or not 0 <= token < vocabulary_size:
        raise TrainingError(
            f"mask_token_id must be a token from 0 to {vocabulary_size - 1}, not {token!r}; a "
            "masked language model needs it"
        )


def one_line(error: Exception) -> str:
    """Return a library's error message as one short line."""
    return " ".join(str(error).split())[:300]
