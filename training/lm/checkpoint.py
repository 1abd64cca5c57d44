"""Load a language model from a checkpoint, or from a directory of `save_pretrained`."""

from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from shoal.training.lm.build import adapted_model, build_model, load_model
from shoal.training.lm.tokenizer import load_tokenizer
from shoal.training.models.config import ADAPTER_WEIGHTS, MODEL_WEIGHTS, is_masked_lm
from shoal.training.models.flat_model import shared_tensors
from shoal.training.models.frozen import READY_VALUES, STORAGE_DTYPE, freeze
from shoal.training.models.weights_file import load_weights
from shoal.training.settings import WorkloadSettings


def load_checkpoint(
    settings: WorkloadSettings, directory: Path, *, compact: bool = False
) -> torch.nn.Module:
    """Return the model on the CPU; raises TrainingError.

    With `compact`, a large pretrained model that was saved in bfloat16 is frozen in that type.
    """
    config, lora = settings.model, settings.lora
    module: Any
    if not (directory / "genesis.json").is_file():
        if is_masked_lm(config) and "mask_token_id" not in config:
            config = {**config, "mask_token_id": load_tokenizer(directory).mask_token}
        if compact and _is_large_in_bfloat16(directory):
            freeze(module := load_model(config, directory, STORAGE_DTYPE))
        else:
            module = load_model(config, directory)
    elif lora is None:
        module = build_model(config, seed=0)
        load_weights(directory / MODEL_WEIGHTS, shared_tensors(module))
    else:
        base = Path(settings.base)
        compact = compact and _is_large_in_bfloat16(base)
        module = adapted_model(config, lora, base, seed=0, to_train=compact)
        load_weights(directory / ADAPTER_WEIGHTS, shared_tensors(module))
    module.name_or_path = str(directory)
    return module  # type: ignore[no-any-return]


def _is_large_in_bfloat16(directory: Path) -> bool:
    """Whether `freeze` would save much memory without rounding any weight."""
    files = [*directory.glob("*.safetensors")]
    try:
        size = sum(file.stat().st_size for file in files)
        return size > READY_VALUES * STORAGE_DTYPE.itemsize and all(map(_is_in_bfloat16, files))
    except OSError, SafetensorError:
        # Loading the model reports the cause.
        return False


def _is_in_bfloat16(file: Path) -> bool:
    with safe_open(file, "pt") as tensors:
        names = tensors.keys()
        return all(tensors.get_slice(name).get_dtype() == "BF16" for name in names)
