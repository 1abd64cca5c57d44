"""Sort a user's tensors into weights, constants and those that stay at each member."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from shoal.client.local import is_local
from shoal.client.model_keys import LOCAL
from shoal.node.common.errors import UserError
from shoal.node.verify.origin import Origin
from shoal.training.lora import Lora
from shoal.training.models.config import BUILTIN_TASK, BY_PROGRAMS

_INTEGERS = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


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
    origin: Origin = ()


def without_local(weights: UserWeights, patterns: list[str]) -> UserWeights:
    """Drop the tensors that match these patterns, and record the patterns; raises UserError."""
    if not patterns:
        return weights
    named = weights.tensors | weights.constants
    # A tied tensor is local under all of its names.
    local = {id(each) for name, each in named.items() if is_local(name, patterns)}
    tensors = {name: each for name, each in weights.tensors.items() if id(each) not in local}
    if weights.tensors and not tensors:
        raise UserError("`local` matches every weight of the model, so there is nothing to share")
    # Shoal's own loop has no local tensors, so only programs can train the model.
    config = for_programs(weights.config)
    config[LOCAL] = [*dict.fromkeys([*config.get(LOCAL, ()), *patterns])]
    return weights._replace(
        tensors=tensors,
        constants={name: each for name, each in weights.constants.items() if id(each) not in local},
        untrained=weights.untrained.intersection(tensors),
        config=config,
    )


def for_programs(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration of a model that only programs may train."""
    return {key: each for key, each in config.items() if key != BUILTIN_TASK} | {BY_PROGRAMS: True}


def of_arrays(arrays: Mapping[str, Any], untrained: Collection[str] = ()) -> UserWeights:
    """Sort arrays into weights and constants. Arrays do not tell whether they are trained."""
    tensors, constants = {}, {}
    for name, each in arrays.items():
        try:
            tensor = each if isinstance(each, torch.Tensor) else torch.from_numpy(np.array(each))
        except TypeError, ValueError:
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


def of_tensors(tensors: Mapping[str, torch.Tensor]) -> UserWeights:
    """Like `of_arrays`, for a module's own parameters and buffers."""
    return of_arrays(tensors, {name for name, each in tensors.items() if not each.requires_grad})
