"""The tensors in a pretrained model's files, each of which is read only when it is needed.

Weights that were published quantised are dequantised as they are read. They then train on any
device like all others, and `base_bits` decides how they are stored. Functions raise TrainingError.
"""

import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from shoal.training.errors import TrainingError
from shoal.training.models import quantised
from shoal.training.models.packed_integers import CODES, PARTS, Packing
from shoal.training.weight_names import published_quantisation, weight_paths

_SEQUENTIAL = "HF_DEACTIVATE_ASYNC_LOAD"
_TYPES = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}
# In files of bitsandbytes: what marks a 4-bit weight, and the scales of an 8-bit weight's rows.
_STATE_4BIT, _SCALES_8BIT = ".quant_state.bitsandbytes__", ".SCB"


@dataclass(frozen=True, slots=True)
class _Dequantised:
    """Stands for a tensor in a file, as a slice of safetensors does."""

    read: Callable[[], torch.Tensor]

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self.read()[index]


def pretrained_tensors(directory: Path, unchanged: Mapping[str, torch.dtype]) -> dict[str, Any]:
    """Return the tensors by their names in the files. `tensor[...]` reads one.

    Those that the model keeps `unchanged`, in the given type, are mapped into memory, where
    processes share them. The pages of all others would only add to the size of this process.
    """
    tensors = {}
    for path in weight_paths(directory):
        try:
            read: Any = safe_open(path, "pt", backend="pread")
            mapped: Any = safe_open(path, "pt") if unchanged else read
        except (OSError, SafetensorError) as error:
            raise TrainingError(f"{path}: not a safetensors file: {error}") from None
        for name in read.keys():  # noqa: SIM118 - it is no dictionary
            tensors[name] = read.get_slice(name)
            if name in unchanged and unchanged[name] == _TYPES.get(tensors[name].get_dtype()):
                tensors[name] = mapped.get_slice(name)
    published = published_quantisation(directory) or {}
    if _is_bitsandbytes(published):
        return _without_bitsandbytes(tensors)
    if packing := Packing.of(published):
        return _without_packing(tensors, packing)
    return tensors


def dequantising_config(directory: Path) -> dict[str, Any] | None:
    """Return the `quantization_config` with which transformers dequantises these files, if needed.

    Raises TrainingError for a format that it can only run with another library's kernels.
    """
    from transformers.quantizers.auto import AUTO_QUANTIZATION_CONFIG_MAPPING as FORMATS

    published = published_quantisation(directory)
    if published is None or _is_bitsandbytes(published) or Packing.of(published):
        return None
    method = str(published.get("quant_method"))
    if method not in FORMATS or "dequantize" not in inspect.signature(FORMATS[method]).parameters:
        raise TrainingError(
            f"{directory}: its weights are quantised with {method:.40}, which transformers cannot "
            "dequantise; use the original model with train.base_bits = 4, or a version in the "
            "format of GPTQ, AWQ, bitsandbytes, compressed-tensors, FP8 or MXFP4"
        )
    return {**published, "dequantize": True}


@contextmanager
def one_at_a_time() -> Iterator[None]:
    """Keep transformers from reading ahead, which fills the memory with unconverted tensors."""
    before, os.environ[_SEQUENTIAL] = os.environ.get(_SEQUENTIAL), "1"
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(_SEQUENTIAL, None)
        else:
            os.environ[_SEQUENTIAL] = before


def _is_bitsandbytes(published: Mapping[str, Any]) -> bool:
    is_older = published.get("load_in_4bit") or published.get("load_in_8bit")
    return bool(published.get("quant_method") == "bitsandbytes" or is_older)


def _without_bitsandbytes(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each quantised weight and the tensors that describe it by its values."""
    states: dict[str, dict[str, Any]] = {
        name.partition(_STATE_4BIT)[0]: {} for name in tensors if _STATE_4BIT in name
    }
    result = dict(tensors)
    for name in tensors:
        weight = name.partition(_STATE_4BIT)[0] if _STATE_4BIT in name else name.rpartition(".")[0]
        if weight in states:
            states[weight][name] = result.pop(name)
        elif name.endswith(_SCALES_8BIT):
            scales, layer = result.pop(name), name.removesuffix(_SCALES_8BIT)
            result.pop(f"{layer}.weight_format", None)
            rows = tensors[f"{layer}.weight"]
            result[f"{layer}.weight"] = _Dequantised(partial(_from_8_bits, rows, scales))
    for weight, state in states.items():
        result[weight] = _Dequantised(partial(_from_4_bits, tensors[weight], state))
    return result


def _without_packing(tensors: Mapping[str, Any], packing: Packing) -> dict[str, Any]:
    """Replace the tensors of each layer that GPTQ or AWQ has quantised by its weight."""
    result = dict(tensors)
    for layer in (name.removesuffix(CODES) for name in tensors if name.endswith(f".{CODES}")):
        parts = {each: result.pop(layer + each) for each in PARTS if layer + each in result}
        result[f"{layer}weight"] = _Dequantised(partial(packing.weight, parts))
    return result


def _from_4_bits(codes: Any, state: Mapping[str, Any]) -> torch.Tensor:
    bnb = quantised.library("a model that bitsandbytes has quantised")
    parts = {name: each[...] for name, each in state.items()}
    values: torch.Tensor = bnb.dequantize_4bit(codes[...], bnb.QuantState.from_dict(parts, "cpu"))
    return values


def _from_8_bits(codes: Any, scales: Any) -> torch.Tensor:
    bnb = quantised.library("a model that bitsandbytes has quantised")
    values: torch.Tensor = bnb.int8_vectorwise_dequant(codes[...], scales[...])
    return values
