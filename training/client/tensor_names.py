"""Match a module's tensors to those of a mesh, whatever wraps the module."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from shoal.training.client.plain_names import WRAPPERS, plain_name

_PARALLEL_TYPES = (torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel)


def unwrapped(module: Any) -> Any:
    """Return the module inside torch.compile, DataParallel, DDP and Opacus's wrappers."""
    if _is_wrapper(module):
        return unwrapped(next(module.children()))
    return unwrapped(module._orig_mod) if "_orig_mod" in module._modules else module


def _is_wrapper(module: torch.nn.Module) -> bool:
    is_opacus = "_module" in module._modules and "GradSample" in type(module).__name__
    return is_opacus or isinstance(module, _PARALLEL_TYPES)


def saved_name(module: torch.nn.Module, name: str) -> str:
    """Return the name that a tensor of the module would have without any wrapper."""
    parts = []
    *path, last = name.split(".")
    for part in path:
        if not _is_wrapper(module):
            parts.append(part)
        module = module.get_submodule(part)
    return WRAPPERS.sub("", ".".join([*parts, last]))


def named_tensors(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield parameters and buffers. A tied tensor is yielded under each of its names."""
    yield from module.named_parameters(remove_duplicate=False)
    yield from module.named_buffers(remove_duplicate=False)


def shared_tensors(
    module: torch.nn.Module, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, torch.Tensor]:
    """Return a module's tensors under the names that the mesh uses.

    `shapes` has the mesh's shapes. Raises ValueError if the module lacks one of these tensors or
    trains another one.
    """
    named = dict(named_tensors(module))
    # Of several adapters on a layer, the one that is being trained comes last and is chosen.
    by_plain_name = {plain_name(n): n for n in sorted(named, key=lambda n: named[n].requires_grad)}
    names = {key: key if key in named else by_plain_name.get(plain_name(key)) for key in shapes}
    tensors = {key: named[name] for key, name in names.items() if name is not None}
    for key, tensor in tensors.items():
        if tensor.shape != shapes[key]:
            raise ValueError(
                f"{names[key]} has shape {tuple(tensor.shape)} in the module but {shapes[key]} in "
                "the mesh; use the model that the mesh was created from"
            )
    matched = {*map(id, tensors.values())}
    for name, tensor in named.items():
        # PEFT keeps the original of each module in `modules_to_save`, but does not use it.
        if tensor.requires_grad and id(tensor) not in matched and ".original_module." not in name:
            raise ValueError(
                f"the module trains {name}, which is not part of the mesh's model; freeze it with "
                "requires_grad_(False), or create a mesh from this module"
            )
    if missing := sorted(shapes.keys() - tensors.keys()):
        raise ValueError(
            f"the module lacks the mesh's tensor {missing[0]}; use the model that the mesh was "
            "created from"
        )
    return tensors
