"""A torch module that a program of one's own trains as a member of a mesh.

Under `torchrun`, all processes call `step` alike. The first one speaks to the node, and torch
spreads the weights, whether they are copies (DDP) or parts (FSDP2).
"""

import math
import re
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from types import TracebackType
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import distributed

from shoal.training.flat_model import ADAPTER_PART, name_in_files
from shoal.training.model_config import is_statistic
from shoal.training.own_program import ArrayTraining, log

# What wrappers put before the names of a module.
WRAPPERS = re.compile(
    r"(^|(?<=\.))(module|_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\."
)
# So many exchanges are timed. As shares of a round: when they cost too much, and what to aim for.
TIMED, COSTLY, CHEAP = 7, 0.25, 0.02
Measure = Callable[[torch.nn.Module], float | Mapping[str, float]]


class ModuleTraining:
    """A member of a mesh whose steps change a module here."""

    def __init__(
        self, directory: str | Path, module: torch.nn.Module, measure: Measure | None
    ) -> None:
        """As `join_training`. Raises ValueError unless the mesh shares what the module trains."""
        self._module = module
        self._several = distributed.is_available() and distributed.is_initialized()
        self._group = _own_group() if self._several else None
        self._directory = directory
        self._mesh: ArrayTraining | None = None
        if not self._several or distributed.get_rank() == 0:
            of_arrays = partial(self._measured, measure) if measure and not self._several else None
            self._mesh = ArrayTraining(directory, of_arrays)
        shapes = {name: tuple(each.shape) for name, each in self._shared().items()}
        try:
            self._tensors = shared_tensors(module, self._same_for_all(shapes))
        except ValueError:
            # Else the next try, as in a notebook, would wait behind this one for ever.
            if self._mesh is not None:
                self._mesh.close()
            raise
        self._made, self._examples = 0, 0
        # Losses: what `step` was told, and what the module returned.
        self._said: list[torch.Tensor] = []
        self._seen: list[torch.Tensor] = []
        # Whether the latter are parts that add up to the loss of a step.
        self._in_parts = False
        self._metrics: dict[str, Any] = {}
        # Of the first exchanges: how long each took, in steps.
        self._costs: list[float] = []
        frozen = {id(each) for name, each in self._tensors.items() if is_statistic(name)}
        self._hooks = [module.register_forward_hook(self._note_loss, with_kwargs=True)]
        self._hooks += [
            layer.register_forward_pre_hook(_stay_frozen)
            for layer in module.modules()
            if not frozen.isdisjoint(map(id, layer.buffers(recurse=False)))
        ]
        self.steps = 1
        """How many steps there are between two exchanges."""
        self.done = False
        """Whether all that the mesh wants to learn has been learned; more may come later."""
        self._take()
        self._exchanged_at = time.perf_counter()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close(finish=kind is None)

    def step(self, examples: int | None = None, loss: torch.Tensor | float | None = None) -> None:
        """Count a step of the optimiser; now and then, exchange what was learned.

        examples: how many it had here, which others weigh; loss: of them. What a model of
        transformers returns as its loss is known without that."""
        self._made += 1
        self._examples += examples or 0
        if loss is not None:
            self._said.append(torch.as_tensor(loss).detach())
        if self._made >= self.steps:
            self._exchange()

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Have the node show and keep numbers by name; of each, the last in a round counts."""
        for name, value in metrics.items():
            self._metrics[name] = value.detach() if isinstance(value, torch.Tensor) else value

    def close(self, *, finish: bool = True) -> None:
        """Leave the mesh. finish: exchange the last steps first, so that the module has what all
        have learned."""
        if finish and self._made:
            self._exchange()
        for hook in self._hooks:
            hook.remove()
        if self._mesh is not None:
            self._mesh.close()
        if self._group is not None and distributed.is_initialized():
            distributed.destroy_process_group(self._group)
        self._group = None

    def _note_loss(self, module: torch.nn.Module, given: Any, named: Any, output: Any) -> None:
        loss = output.get("loss") if isinstance(output, Mapping) else None
        if module.training and isinstance(loss, torch.Tensor) and loss.ndim == 0:
            self._seen.append(loss.detach())
            self._in_parts = named.get("num_items_in_batch") is not None

    def _loss(self) -> float | None:
        """The mean of the steps since the last exchange."""
        losses = self._said or self._seen
        count = self._made if self._in_parts and not self._said else len(losses)
        return float(torch.stack(losses).float().sum()) / count if losses else None

    def _shared(self) -> dict[str, torch.Tensor]:
        return {} if self._mesh is None else _as_tensors(self._mesh.shared)

    def _exchange(self) -> None:
        # First, as it waits until a GPU has made the steps.
        loss, trained_at = self._loss(), time.perf_counter()
        a_step_s = (trained_at - self._exchanged_at) / self._made
        shared = self._shared() if self._mesh is not None and self._mesh.has_weights else {}
        for name, tensor in self._tensors.items():
            # All processes have a part in the whole.
            whole = _whole(tensor)
            if shared:
                _write(whole, shared[name])
        if self._mesh is not None:
            count = distributed.get_world_size() if self._several else 1
            examples = count * self._examples or None
            self._mesh.hand_over(
                steps=self._made, examples=examples, loss=loss, metrics=self._metrics
            )
        self._made, self._examples, self._said, self._seen, self._metrics = 0, 0, [], [], {}
        self._take()
        self._exchanged_at = time.perf_counter()
        if self._mesh is not None and len(self._costs) < TIMED:
            self._advise((self._exchanged_at - trained_at) / a_step_s)

    def _advise(self, cost: float) -> None:
        """Say once if rounds are too short for this machine. cost: of an exchange, in steps."""
        self._costs.append(cost)
        usual = median(self._costs)
        if len(self._costs) == TIMED and usual > COSTLY * self.steps:
            log.warning(
                "exchanges take %.0f %% of the time; for longer rounds: shoal parameters %s "
                "--set local_steps=%d",
                100 * usual / (usual + self.steps),
                self._directory,
                math.ceil(usual / CHEAP),
            )

    def _measured(
        self, measure: Measure, weights: Mapping[str, NDArray[np.float32]]
    ) -> float | Mapping[str, float]:
        """Measure a checkpoint in the module, which gets the weights to train from afterwards."""
        modes = [(layer, layer.training) for layer in self._module.modules()]
        try:
            with torch.no_grad():
                for name, values in _as_tensors(weights).items():
                    self._tensors[name].copy_(values)
                return measure(self._module.eval())
        finally:
            for layer, mode in modes:
                layer.training = mode

    def _take(self) -> None:
        """Take the weights to train from."""
        is_new = False
        if self._mesh is not None:
            is_new = self._mesh.await_weights()
            self.steps, self.done = self._mesh.steps, self._mesh.done
        self.steps, self.done, is_new = self._same_for_all((self.steps, self.done, is_new))
        if not is_new:
            # The mesh is done, and this program goes on by itself.
            return
        shared = self._shared()
        with torch.no_grad():
            for name, tensor in self._tensors.items():
                if self._several:
                    _spread(tensor, shared.get(name), self._group)
                else:
                    tensor.copy_(shared[name])

    def _same_for_all(self, values: Any) -> Any:
        """What the first process has, for all of them."""
        if self._several:
            held = [values]
            distributed.broadcast_object_list(held, src=0, group=self._group)
            return held[0]
        return values


def _own_group() -> "distributed.ProcessGroup | None":
    """A group of all processes for spreading weights; None: that of the program will do.

    A thread of gloo needs the GIL to let go of what it has sent last, and DDP holds the GIL while
    it waits for the threads of its group to end: a program that ends with our broadcast would hang.
    """
    if "nccl" in distributed.get_backend_config():
        return None
    # The others wait for as long as the first one waits for its node.
    group: distributed.ProcessGroup = distributed.new_group(timeout=timedelta(days=365))
    return group


def _stay_frozen(layer: torch.nn.Module, given: Any) -> None:
    # Before each call, since trainers set the whole model to training mode again and again.
    layer.training = False


def _as_tensors(arrays: Mapping[str, NDArray[np.float32]]) -> dict[str, torch.Tensor]:
    """Not copies."""
    return {name: torch.from_numpy(values) for name, values in arrays.items()}


def shared_tensors(
    module: torch.nn.Module, wanted: Mapping[str, tuple[int, ...]]
) -> dict[str, torch.Tensor]:
    """Return the tensors of a module by the names that a mesh has for them.

    wanted: their shapes. Raises ValueError if one is missing, or the module trains another one."""
    found: dict[str, torch.Tensor] = {}
    for name, tensor in _named(module):
        known = next((each for each in _names(name) if each in wanted), None)
        if known is not None:
            if tensor.shape != wanted[known]:
                raise ValueError(
                    f"{name} has the shape {tuple(tensor.shape)}, the mesh's {wanted[known]}: this "
                    "is another model"
                )
            found[known] = tensor
        elif tensor.requires_grad:
            raise ValueError(
                f"the module trains {name}, which the mesh does not share, so others would never "
                "learn it; freeze it with requires_grad_(False), or found a mesh of this module"
            )
    if missing := sorted(wanted.keys() - found.keys()):
        raise ValueError(f"the mesh shares {missing[0]}, which this module does not have")
    return {name: found[name] for name in wanted}


def _named(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    yield from module.named_parameters()
    yield from module.named_buffers()


def _names(name: str) -> Iterator[str]:
    """What a mesh may call a tensor: as the module does, or as files of transformers and peft."""
    yield name
    bare = WRAPPERS.sub("", name)
    yield bare
    yield ADAPTER_PART.sub("", bare)
    yield name_in_files(bare)


def _whole(tensor: torch.Tensor) -> torch.Tensor:
    """All of a tensor that processes may have in parts."""
    full: Callable[[], torch.Tensor] | None = getattr(tensor, "full_tensor", None)
    return tensor.detach() if full is None else full().detach()


def _write(trained: torch.Tensor, shared: torch.Tensor) -> None:
    """Write what was trained where the weights lie that it began with.

    Those in a coarser type than the mesh's were rounded when training began, which is no part of
    what was learned."""
    if trained.dtype == torch.float32:
        shared.copy_(trained)
        return
    began = shared.to(trained.dtype).float()
    shared.add_(trained.float().cpu() - began)


def _spread(
    tensor: torch.Tensor, shared: torch.Tensor | None, group: "distributed.ProcessGroup | None"
) -> None:
    """Set a tensor to the mesh's in all processes. shared: None in all but the first."""
    whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    if shared is not None:
        whole.copy_(shared)
    if hasattr(tensor, "device_mesh"):
        from torch.distributed.tensor import DTensor, distribute_tensor

        assert isinstance(tensor, DTensor)
        # Its first process has the values.
        parts = distribute_tensor(whole, tensor.device_mesh, tensor.placements)
        tensor.to_local().copy_(parts.to_local())
        return
    distributed.broadcast(whole, src=0, group=group)
    tensor.copy_(whole)
