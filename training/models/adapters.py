"""Low-rank adapters (LoRA) of a base model, which a mesh can train instead of a whole model.

The base's weights do not change and are never sent: every member that trains has its own copy. The
mesh identifies them by the SHA-256 of each file (lora.py). peft implements the adapters, with its
defaults for everything that the mesh does not set.
"""

import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from shoal.training.errors import TrainingError
from shoal.training.models.build import load_model
from shoal.training.models.frozen import STORAGE_DTYPE, freeze
from shoal.training.models.lora import Lora


def merged_parameters(module: torch.nn.Module) -> Iterator[tuple[str, torch.nn.Parameter]]:
    """Add the adapters of a model, if any, to its base, and yield the base's parameters by name."""
    for each in module.modules():
        if hasattr(each, "base_layer") and callable(merge := getattr(each, "merge", None)):
            merge()
    for name, parameter in module.named_parameters():
        if ".lora_" not in name:
            yield name.replace(".base_layer.", "."), parameter


def adapted_model(
    config: Mapping[str, Any],
    lora: Lora,
    directory: Path,
    seed: int,
    *,
    to_train: bool = False,
    bits: int = 16,
    device: torch.device | None = None,
) -> torch.nn.Module:
    """Load the base model in `directory`, freeze it, and add adapters initialised from `seed`.

    If `to_train` is set, the base model is stored as by `freeze`, on `device` and in `bits`. New
    adapters do not change the model's output. The global random state is preserved. Raises
    TrainingError like `load_model` and `freeze`, and if the target modules or peft are missing.
    """
    _require_peft()
    module = load_model(config, directory, STORAGE_DTYPE if to_train else torch.float32)
    if to_train:
        freeze(module, bits=bits, device=device)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        add_adapters(module, lora)
    return module


def add_adapters(module: torch.nn.Module, lora: Lora) -> None:
    """Add new adapters to a model; raises TrainingError as `adapted_model`."""
    _require_peft()
    from peft import LoraConfig, inject_adapter_in_model

    adapters = LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha,
        target_modules=list(lora.target_modules),
        layers_to_transform=lora.layers,
    )
    with warnings.catch_warnings():
        # peft warns about layers with transposed weights, but handles them correctly.
        warnings.simplefilter("ignore")
        try:
            inject_adapter_in_model(adapters, module)
            for name in lora.modules_to_save or ():
                module.get_submodule(name).requires_grad_()
        except (AttributeError, ValueError) as error:
            raise TrainingError(" ".join(str(error).split())[:300]) from None
    for each in module.parameters():
        if each.requires_grad:
            # peft gives adapters the type of their layer.
            each.data = each.data.float()


def _require_peft() -> None:
    try:
        import peft  # noqa: F401
    except ImportError:
        raise TrainingError(
            "training adapters needs peft; run pip install '.[lora]' in a clone of Shoal"
        ) from None
