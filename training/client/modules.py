"""Train a PyTorch module in your own training loop as a member of a mesh.

Under `torchrun`, every process calls `step`. Rank 0 communicates with the node, and
torch.distributed distributes the weights, whether they are replicated (DDP) or sharded (FSDP2).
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
from typing import Any, Self, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import distributed
from torch.utils.hooks import RemovableHandle

from shoal.training.client.arrays import ArrayTraining, log
from shoal.training.models.config import is_statistic
from shoal.training.models.flat_model import ADAPTER_PART, name_in_files

# Prefixes that wrappers add to a module's parameter names.
WRAPPERS = re.compile(
    r"(^|(?<=\.))(module|_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\."
)
# The number of exchanges that are timed, the fraction of a round above which they are too costly,
# and the fraction to aim for.
TIMED, COSTLY, CHEAP = 7, 0.25, 0.02
Measure = Callable[[torch.nn.Module], float | Mapping[str, float]]


class ModuleTraining:
    """Synchronises a PyTorch module with a mesh while your training loop trains it.

    Returned by `shoal.join_training` when it is given a module. Call `step` after each optimiser
    step until `done` is true.
    """

    def __init__(
        self, directory: str | Path, module: torch.nn.Module, measure: Measure | None
    ) -> None:
        """Take the arguments of `join_training`.

        Raises ValueError if the module's trainable parameters do not match the mesh's.
        """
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
            # Otherwise a retry, as in a notebook, would wait for this connection forever.
            if self._mesh is not None:
                self._mesh.close()
            raise
        self._made, self._examples = 0, 0
        # The losses passed to `step`, and those returned by the module.
        self._said: list[torch.Tensor] = []
        self._seen: list[torch.Tensor] = []
        # Whether the module's losses are partial sums of one step (gradient accumulation).
        self._in_parts = False
        self._metrics: dict[str, Any] = {}
        # The duration of the first exchanges, in units of one step.
        self._costs: list[float] = []
        frozen = {id(each) for name, each in self._tensors.items() if is_statistic(name)}
        self._hooks = [module.register_forward_hook(self._note_loss, with_kwargs=True)]
        self._hooks += [
            layer.register_forward_pre_hook(_stay_frozen)
            for layer in module.modules()
            if not frozen.isdisjoint(map(id, layer.buffers(recurse=False)))
        ]
        self._hooks += self._freeze(self._same_for_all(self._mesh and self._mesh.frozen))
        self.steps = 1
        """The number of local steps between two exchanges with the node."""
        self.done = False
        """Whether the run has reached its end. It may be extended later."""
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
        """Count one optimiser step, and exchange weights with the mesh every `steps` steps.

        `examples` is the number of examples that this process used in the step, which weights its
        update. `loss` is their mean loss; omit it for a Transformers model, whose loss is read from
        its output.
        """
        self._made += 1
        self._examples += examples or 0
        if loss is not None:
            self._said.append(torch.as_tensor(loss).detach())
        if self._made >= self.steps:
            self._exchange()

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Report metrics for the node to display and store. The last value per round is kept."""
        for name, value in metrics.items():
            self._metrics[name] = value.detach() if isinstance(value, torch.Tensor) else value

    def close(self, *, finish: bool = True) -> None:
        """Disconnect from the node.

        With `finish`, first exchange the remaining steps, so that the module ends with the mesh's
        current weights.
        """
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
        """Return the mean loss of the steps since the last exchange."""
        losses = self._said or self._seen
        count = self._made if self._in_parts and not self._said else len(losses)
        return float(torch.stack(losses).float().sum()) / count if losses else None

    def _freeze(self, names: list[str]) -> list[RemovableHandle]:
        """Zero the gradients of tensors that the mesh keeps frozen but the module would train.

        Changing `requires_grad` instead would break a module that DDP has already wrapped.
        """
        trained = [name for name in names if self._tensors[name].requires_grad]
        if trained:
            log.warning(
                "the mesh keeps %d of the module's trainable tensors frozen, such as %s, so they "
                "are not trained; call requires_grad_(False) on them to save time",
                len(trained),
                trained[0],
            )
        return [cast(Any, self._tensors[name]).register_hook(torch.zeros_like) for name in trained]

    def _shared(self) -> dict[str, torch.Tensor]:
        return {} if self._mesh is None else _as_tensors(self._mesh.shared)

    def _exchange(self) -> None:
        # The loss comes first, because reading it waits for the GPU to finish the steps.
        loss, trained_at = self._loss(), time.perf_counter()
        a_step_s = (trained_at - self._exchanged_at) / self._made
        shared = self._shared() if self._mesh is not None and self._mesh.has_weights else {}
        for name, tensor in self._tensors.items():
            # Gathering a sharded tensor is a collective operation, so every process takes part.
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
        """Warn once if rounds are too short. `cost` is an exchange's duration in steps."""
        self._costs.append(cost)
        usual = median(self._costs)
        if len(self._costs) == TIMED and usual > COSTLY * self.steps:
            log.warning(
                "exchanging weights takes %.0f%% of the training time; make rounds longer with "
                "`shoal parameters %s --set local_steps=%d`",
                100 * usual / (usual + self.steps),
                self._directory,
                math.ceil(usual / CHEAP),
            )

    def _measured(
        self, measure: Measure, weights: Mapping[str, NDArray[np.float32]]
    ) -> float | Mapping[str, float]:
        """Evaluate a checkpoint in the module. The training weights are restored afterwards."""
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
        """Load the weights to continue training from."""
        is_new = False
        if self._mesh is not None:
            is_new = self._mesh.await_weights()
            self.steps, self.done = self._mesh.steps, self._mesh.done
        self.steps, self.done, is_new = self._same_for_all((self.steps, self.done, is_new))
        if not is_new:
            # The run has ended, and this program continues on its own.
            return
        shared = self._shared()
        with torch.no_grad():
            for name, tensor in self._tensors.items():
                if self._several:
                    _spread(tensor, shared.get(name), self._group)
                else:
                    tensor.copy_(shared[name])

    def _same_for_all(self, values: Any) -> Any:
        """Broadcast the values of rank 0 to all processes."""
        if self._several:
            held = [values]
            distributed.broadcast_object_list(held, src=0, group=self._group)
            return held[0]
        return values


def _own_group() -> "distributed.ProcessGroup | None":
    """Return a separate process group for broadcasting weights, or None for the default one.

    A gloo thread needs the GIL to release the last tensor it sent, and DDP holds the GIL while it
    waits for its group's threads to exit. A program that ends with our broadcast would deadlock.
    """
    if "nccl" in distributed.get_backend_config():
        return None
    # The other ranks wait for as long as rank 0 waits for its node.
    group: distributed.ProcessGroup = distributed.new_group(timeout=timedelta(days=365))
    return group


def _stay_frozen(layer: torch.nn.Module, given: Any) -> None:
    # Runs before every call, because trainers repeatedly put the whole model in training mode.
    layer.training = False


def _as_tensors(arrays: Mapping[str, NDArray[np.float32]]) -> dict[str, torch.Tensor]:
    """Return tensors that share memory with the arrays."""
    return {name: torch.from_numpy(values) for name, values in arrays.items()}


def shared_tensors(
    module: torch.nn.Module, wanted: Mapping[str, tuple[int, ...]]
) -> dict[str, torch.Tensor]:
    """Return a module's tensors under the names that the mesh uses.

    `wanted` has the mesh's shapes. Raises ValueError if the module lacks one of these tensors or
    trains another one.
    """
    found: dict[str, torch.Tensor] = {}
    for name, tensor in _named(module):
        known = next((each for each in _names(name) if each in wanted), None)
        if known is not None:
            if tensor.shape != wanted[known]:
                raise ValueError(
                    f"{name} has shape {tuple(tensor.shape)} in the module but {wanted[known]} in "
                    "the mesh; use the model that the mesh was created from"
                )
            found[known] = tensor
        elif tensor.requires_grad:
            raise ValueError(
                f"the module trains {name}, which is not part of the mesh's model; freeze it with "
                "requires_grad_(False), or create a mesh from this module"
            )
    if missing := sorted(wanted.keys() - found.keys()):
        raise ValueError(
            f"the module lacks the mesh's tensor {missing[0]}; use the model that the mesh was "
            "created from"
        )
    return {name: found[name] for name in wanted}


def _named(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    yield from module.named_parameters()
    yield from module.named_buffers()


def _names(name: str) -> Iterator[str]:
    """Yield a tensor's possible names: in the module, or in Transformers and PEFT files."""
    yield name
    bare = WRAPPERS.sub("", name)
    yield bare
    yield ADAPTER_PART.sub("", bare)
    yield name_in_files(bare)


def _whole(tensor: torch.Tensor) -> torch.Tensor:
    """Gather a tensor that may be sharded across processes."""
    full: Callable[[], torch.Tensor] | None = getattr(tensor, "full_tensor", None)
    return tensor.detach() if full is None else full().detach()


def _write(trained: torch.Tensor, shared: torch.Tensor) -> None:
    """Overwrite the shared starting weights with the trained ones.

    A lower-precision tensor was rounded when training began. That rounding is not part of the
    update, so only the difference is applied.
    """
    if trained.dtype == torch.float32:
        shared.copy_(trained)
        return
    began = shared.to(trained.dtype).float()
    shared.add_(trained.float().cpu() - began)


def _spread(
    tensor: torch.Tensor, shared: torch.Tensor | None, group: "distributed.ProcessGroup | None"
) -> None:
    """Set a tensor to the mesh's values on every rank. `shared` is None except on rank 0."""
    whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    if shared is not None:
        whole.copy_(shared)
    if hasattr(tensor, "device_mesh"):
        from torch.distributed.tensor import DTensor, distribute_tensor

        assert isinstance(tensor, DTensor)
        # The values come from the first rank of the device mesh.
        parts = distribute_tensor(whole, tensor.device_mesh, tensor.placements)
        tensor.to_local().copy_(parts.to_local())
        return
    distributed.broadcast(whole, src=0, group=group)
    tensor.copy_(whole)
