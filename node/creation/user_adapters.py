"""Convert a program's PEFT adapters to the mesh's description of them (training/lora.py)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch

from shoal.node.common.errors import UserError
from shoal.node.settings.hub import PREFIX, local_model, model_name
from shoal.training.lora import Lora
from shoal.training.models.config import name_in_files

# PEFT settings that a mesh cannot represent, each with the only value that it supports.
SUPPORTED = {
    "peft_type": "LORA",
    "bias": "none",
    "use_dora": False,
    "use_rslora": False,
    "modules_to_save": None,
    "target_parameters": None,
    "rank_pattern": {},
    "alpha_pattern": {},
}


class UserAdapters(NamedTuple):
    """A module's adapters and the directory of their base model."""

    lora: Lora
    base: Path
    tensors: dict[str, torch.Tensor]


def user_adapters(module: Any) -> UserAdapters | None:
    """Return a module's adapters, or None if it is not a PEFT model.

    Raises UserError for unsupported settings, and TrainingError if the base model is unreadable.
    """
    if not hasattr(module, "peft_config"):
        return None
    config = module.peft_config[module.active_adapter]
    for name, supported in SUPPORTED.items():
        if (getattr(config, name, None) or None) != (supported or None):
            raise UserError(
                f"adapters with {name} = {getattr(config, name)!r} are not supported; remove this "
                "option from the LoraConfig"
            )
    if isinstance(config.target_modules, str):
        raise UserError(
            "target_modules in the LoraConfig must be a list of names, such as ['q_proj', 'v_proj']"
        )
    base = _base_of(str(config.base_model_name_or_path))
    layers = config.layers_to_transform
    table = {
        "rank": config.r,
        "alpha": config.lora_alpha,
        "target_modules": sorted(config.target_modules),
        "base": model_name(base),
        "layers": [layers] if isinstance(layers, int) else layers and sorted(layers),
    }
    lora = Lora.for_base(base, table)
    return UserAdapters(lora, base, dict(_trained(module.get_base_model())))


def _base_of(name: str) -> Path:
    path = Path(name)
    directory = path if path.is_dir() else local_model(Path(f"{PREFIX}{name}"))
    assert directory is not None, "there is a name"
    return directory.resolve()


def _trained(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    for name, each in module.named_parameters():
        if each.requires_grad:
            yield name_in_files(name), each
