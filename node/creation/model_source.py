"""Resolve `--model` and the data into a request for a workload. Functions raise UserError."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.creation.request import MeshRequest
from shoal.node.settings.data_sources import absolute_source, token_cache
from shoal.node.settings.hub import local_data, local_model, model_name
from shoal.node.settings.presets import check_names
from shoal.node.storage.base_model import adapters_of, own_base
from shoal.node.storage.history import history_of, starting_model
from shoal.node.storage.proofs import require_intact
from shoal.node.verify.origin import Origin
from shoal.training.lm.tokenizer_files import has_tokenizer
from shoal.training.lora import require_base
from shoal.training.models.config import ADAPTER_WEIGHTS
from shoal.training.privacy.plan import is_planned
from shoal.training.weight_names import INDEX
from shoal.training.workload import ModelRequest
from shoal.training.workloads import require_compatible

_CONFIG_BYTES_MAX = 1 << 20
_LORA_KEYS = ("rank", "alpha", "target_modules", "base", "layers", "modules_to_save")


def node_sources(data: str, nodes: int) -> list[str]:
    """Return each member's source. "builtin" gives every node a different subject, and in other
    sources {index} is replaced by the node's number."""
    pattern = f"builtin:{{index}}/{nodes}" if data == "builtin" else data
    return [pattern.replace("{index}", str(index)) for index in range(nodes)]


def model_request(request: MeshRequest) -> tuple[ModelRequest, Origin]:
    """Download the model if necessary, and read its configuration and its history."""
    check_names(f"{request.origin}: [lora] ", request.preset.lora, _LORA_KEYS)
    lora = request.preset.lora if request.lora or request.preset.lora else None
    config = request.model if isinstance(request.model, Mapping) else None
    path = local_model(request.model) if isinstance(request.model, Path) else None
    path = path and starting_model(path)
    if path is not None:
        require_intact(path)
    require_compatible(request.task, has_model=lora is not None or bool(path and path.is_dir()))
    adapters = base = tokenizer = None
    named = path
    if path is not None and (path / ADAPTER_WEIGHTS).is_file():
        adapters, (lora, path) = path / ADAPTER_WEIGHTS, _continued(path)
    if path is not None:
        config, base, tokenizer = _model_parts(path.resolve())
    cache = token_cache(request.train, request.directory)
    # A configuration alone gives new weights.
    origin = history_of(named) if named and base else ()
    chosen = ModelRequest(
        config=config,
        base=base,
        base_name=model_name(base) if base else "",
        tokenizer=tokenizer,
        task=request.task,
        sources=node_sources(absolute_source(request.data), request.nodes),
        locate=local_data,
        whole_source=request.whole_data,
        lora=lora,
        adapters=adapters,
        continues=bool(origin),
        labels=request.labels,
        layers=request.layers,
        language=request.language,
        privacy=request.dp,
        privacy_is_planned=is_planned(request.privacy_table),
        has_private_data=request.privacy is not None,
        recipe=request.recipe,
        options=request.train.model_copy(update={"token_cache": str(cache)}),
    )
    return chosen, origin


def _model_parts(path: Path) -> tuple[dict[str, Any], Path | None, Path | None]:
    """Return the configuration, and the directory of the weights or of a new model's tokenizer."""
    if path.is_dir() and (any(path.glob("*.safetensors")) or (path / INDEX).is_file()):
        return read_model_config(path / "config.json"), path, None
    if path.is_dir() and any(path.glob("*.bin")):
        raise UserError(
            f"{path}: its weights are not in safetensors, the only supported format; save the "
            "model again with transformers' save_pretrained"
        )
    config = path / "config.json" if path.is_dir() else path
    return read_model_config(config), None, config.parent if has_tokenizer(config.parent) else None


def _continued(checkpoint: Path) -> tuple[dict[str, Any], Path]:
    """Return a checkpoint's [lora] table and its base model."""
    if (lora := adapters_of(checkpoint)) is None:
        raise UserError(
            f"{checkpoint} holds adapters, but its genesis.json is not that of a LoRA mesh"
        )
    hint = "as train.base in the node.toml of the node that has the checkpoint"
    return lora.to_json(), require_base(lora, own_base(checkpoint, None), named=hint)


def read_model_config(path: Path) -> dict[str, Any]:
    """Read a transformers config.json."""
    try:
        if path.stat().st_size > _CONFIG_BYTES_MAX:
            raise UserError(f"{path}: larger than 1 MiB, so it is not a model's config.json")
        config = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UserError(
            f"{path}: {error.strerror}; --model must be a model directory, hub:NAME or a "
            "transformers config.json"
        ) from None
    except (ValueError, RecursionError) as error:
        raise UserError(f"{path}: not valid JSON: {error}") from None
    if not isinstance(config, dict):
        raise UserError(f"{path}: not a JSON object; --model needs a transformers config.json")
    return config
