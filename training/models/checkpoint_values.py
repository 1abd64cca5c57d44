"""Read the weights of a checkpoint into a flat vector, without torch."""

from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

PIECE_VALUES = 1 << 20


def read_checkpoint(path: Path, out: ArrayLike) -> None:
    """Read a checkpoint, whose tensors are in the model's order, directly into `out`.

    out: float32 [P], an array or a tensor on the CPU. No second copy is allocated. Raises
    FileNotFoundError.
    """
    values = np.asarray(out)
    with path.open("rb") as file:
        # A safetensors file: the length of its header, the header, the values.
        file.seek(8 + int.from_bytes(file.read(8), "little"))
        for start in range(0, len(values), PIECE_VALUES):
            piece = values[start : start + PIECE_VALUES]
            piece[:] = np.fromfile(file, "<f4", len(piece))
