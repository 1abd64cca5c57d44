"""Give a joining module the mesh's constants, such as masks and tables of indices."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from numpy.typing import NDArray

from shoal.client.arrays import log
from shoal.client.local import is_local
from shoal.client.ranks import Ranks, gathered
from shoal.client.tensor_names import matching_tensors


def load_constants(
    module: torch.nn.Module,
    constants: Mapping[str, NDArray[Any]],
    local: Sequence[str],
    ranks: Ranks,
) -> None:
    """Load the constants that differ, with a warning; raises ValueError if a shape differs."""
    shapes = {name: each.shape for name, each in constants.items() if not is_local(name, local)}
    differing = []
    for name, tensor in matching_tensors(module, shapes).items():
        if _is_counter(tensor):
            continue
        ours = gathered(tensor)
        theirs = torch.from_numpy(constants[name]).to(ours)
        is_equal = ((ours == theirs) | (ours.isnan() & theirs.isnan())).all()
        if ranks.any(~is_equal):
            ranks.load(tensor, theirs)
            differing.append(name)
    if differing and ranks.is_first:
        log.warning(
            "the module's values of %s differ from the mesh's constants and were replaced; to keep "
            "your own, join with local=%r",
            ", ".join(differing),
            differing,
        )


def _is_counter(tensor: torch.Tensor) -> bool:
    """Whether a tensor is like BatchNorm's `num_batches_tracked`, which each member counts."""
    return tensor.numel() == 1 and not tensor.is_floating_point() and tensor.dtype != torch.bool
