"""Weights on disk: safetensors with the model's tensor names, or raw float32 values.

Checkpoint directories use the former; the latter is the flat vector itself. Both are read as one
float32 vector [P] on the CPU.
"""

from pathlib import Path

import numpy as np
import torch

from shoal.training.errors import TrainingError
from shoal.training.models.config import name_in_files
from shoal.training.models.flat_model import PIECE_VALUES, FlatModel

SAFETENSORS = ".safetensors"
# Twice the size of 2048 tensors with the longest names. Two hundred thousand empty tensors would
# take the library 100 MB and several seconds.
HEADER_BYTES_MAX = 1 << 20
TENSORS_MAX = 4096


def read_weights(path: Path, model: FlatModel) -> torch.Tensor:
    """Return the weights in `path` as float32 [P], in the order of `model.names_and_shapes()`.

    Raises TrainingError if the file cannot be read or belongs to another model.
    """
    try:
        if path.suffix == SAFETENSORS:
            return _read_safetensors(path, model)
        values = np.fromfile(path, dtype="<f4")
    except OSError as error:
        raise TrainingError(f"{path}: {error.strerror or error}") from None
    if len(values) != model.size:
        raise TrainingError(
            f"{path}: the file has {len(values)} values, but the model has {model.size}"
        )
    return torch.from_numpy(values.astype(np.float32, copy=False))


def read_checkpoint(path: Path, out: torch.Tensor) -> None:
    """Read a checkpoint, whose tensors are in the model's order, directly into `out` [P].

    No second copy is allocated. Raises FileNotFoundError.
    """
    values = out.numpy()
    with path.open("rb") as file:
        # A safetensors file: the length of its header, the header, the values.
        file.seek(8 + int.from_bytes(file.read(8), "little"))
        for start in range(0, len(values), PIECE_VALUES):
            piece = values[start : start + PIECE_VALUES]
            piece[:] = np.fromfile(file, "<f4", len(piece))


def write_weights(path: Path, model: FlatModel, weights: torch.Tensor) -> None:
    """Write `weights` [P] in the format given by the extension of `path`."""
    from safetensors.torch import save_file

    values = weights.detach().cpu().contiguous()
    if path.suffix != SAFETENSORS:
        values.numpy().astype("<f4", copy=False).tofile(path)
        return
    tensors, offset = {}, 0
    for name, shape in model.names_and_shapes():
        count = int(np.prod(shape, dtype=np.int64))
        tensors[name] = values[offset : offset + count].view(shape).clone()
        offset += count
    save_file(tensors, path, metadata={"format": "pt"})


def _read_safetensors(path: Path, model: FlatModel) -> torch.Tensor:
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    with path.open("rb") as file:
        header_bytes = int.from_bytes(file.read(8), "little")
        header = file.read(min(header_bytes, HEADER_BYTES_MAX))
    if header_bytes > HEADER_BYTES_MAX:
        raise TrainingError(
            f"{path}: not a safetensors file: its header claims {header_bytes} bytes"
        )
    # Every tensor is a JSON object, so this counts them before parsing.
    if header.count(b"{") > TENSORS_MAX:
        raise TrainingError(f"{path}: the file has more than {TENSORS_MAX} tensors")
    try:
        # Adapters of embeddings had other names in older checkpoints.
        tensors = {name_in_files(name): each for name, each in load_file(path).items()}
    except SafetensorError as error:
        raise TrainingError(f"{path}: not a safetensors file: {error}") from None
    parts = []
    for name, shape in model.names_and_shapes():
        tensor = tensors.get(name)
        if tensor is None or tuple(tensor.shape) != shape:
            found = "missing" if tensor is None else f"of shape {tuple(tensor.shape)}"
            raise TrainingError(
                f"{path}: tensor {name} is {found}, but the model expects shape {shape}"
            )
        parts.append(tensor.float().flatten())
    return torch.cat(parts)
