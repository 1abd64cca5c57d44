"""Train a PyTorch module in your own training loop as a member of a mesh.

Under `torchrun`, every process calls `step`. Rank 0 communicates with the node, and
torch.distributed distributes the weights, whether they are replicated (DDP) or sharded (FSDP2).
"""

import math
import re
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import distributed
from torch.utils.hooks import RemovableHandle

from shoal.training.client.arrays import ArrayTraining, log
from shoal.training.models.config import ADAPTER_PART, is_statistic, name_in_files

# Prefixes that wrappers add to a module's parameter names.
WRAPPERS = re.compile(
    r"(^|(?<=\.))(module|_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\."
)
# The number of exchanges that are timed, the fraction of a round above which they are too costly,
# and the fraction to aim for.
TIMED_EXCHANGES, COST_MAX, COST_TARGET = 7, 0.25, 0.02
Measure = Callable[[torch.nn.Module], float | Mapping[str, float]]


class ModuleTraining(AbstractContextManager["ModuleTraining"]):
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
        self._is_distributed = distributed.is_available() and distributed.is_initialized()
        self._group = _new_group() if self._is_distributed else None
        self._directory = directory
        self._client: ArrayTraining | None = None
        if not self._is_distributed or distributed.get_rank() == 0:
            evaluate = measure and partial(self._evaluate, measure)
            self._client = ArrayTraining(directory, None if self._is_distributed else evaluate)
        shapes = self._client and {name: each.shape for name, each in self._client.shared.items()}
        try:
            self._tensors = shared_tensors(module, self._broadcast(shapes))
        except ValueError:
            # Otherwise a retry, as in a notebook, would wait for this connection forever.
            if self._client is not None:
                self._client.close()
            raise
        self._local_steps, self._examples = 0, 0
        self._reported_losses: list[torch.Tensor] = []
        self._output_losses: list[torch.Tensor] = []
        # Whether the module's losses are partial sums of one step (gradient accumulation).
        self._accumulates = False
        self._metrics: dict[str, Any] = {}
        # The duration of the first exchanges, in units of one step.
        self._costs: list[float] = []
        frozen = {id(each) for name, each in self._tensors.items() if is_statistic(name)}
        self._hooks = [module.register_forward_hook(self._record_loss, with_kwargs=True)]
        self._hooks += [
            layer.register_forward_pre_hook(_keep_in_eval_mode)
            for layer in module.modules()
            if not frozen.isdisjoint(map(id, layer.buffers(recurse=False)))
        ]
        self._hooks += self._freeze(self._broadcast(self._client and self._client.frozen))
        self.steps = 1
        """The number of local steps between two exchanges with the node."""
        self.done = False
        """Whether the run has reached its end. It may be extended later."""
        self._load_weights()
        self._exchanged_at = time.perf_counter()

    def __exit__(self, error_type: object, *details: object) -> None:
        self.close(finish=error_type is None)

    def step(self, examples: int | None = None, loss: torch.Tensor | float | None = None) -> None:
        """Count one optimiser step, and exchange weights with the mesh every `steps` steps.

        `examples` is the number of examples that this process used in the step, which weights its
        update. `loss` is their mean loss; omit it for a Transformers model, whose loss is read from
        its output.
        """
        self._local_steps += 1
        self._examples += examples or 0
        if loss is not None:
            self._reported_losses.append(torch.as_tensor(loss).detach())
        if self._local_steps >= self.steps:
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
        if finish and self._local_steps:
            self._exchange()
        for hook in self._hooks:
            hook.remove()
        if self._client is not None:
            self._client.close()
        if self._group is not None and distributed.is_initialized():
            distributed.destroy_process_group(self._group)
        self._group = None

    def _record_loss(self, module: torch.nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        loss = output.get("loss") if isinstance(output, Mapping) else None
        if module.training and isinstance(loss, torch.Tensor) and loss.ndim == 0:
            self._output_losses.append(loss.detach())
            self._accumulates = kwargs.get("num_items_in_batch") is not None

    def _mean_loss(self) -> float | None:
        """Return the mean loss of the steps since the last exchange."""
        losses = self._reported_losses or self._output_losses
        is_summed = self._accumulates and not self._reported_losses
        count = self._local_steps if is_summed else len(losses)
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

    def _exchange(self) -> None:
        # The loss comes first, because reading it waits for the GPU to finish the steps.
        loss, trained_at = self._mean_loss(), time.perf_counter()
        step_s = (trained_at - self._exchanged_at) / self._local_steps
        for name, tensor in self._tensors.items():
            # Gathering a sharded tensor is a collective operation, so every process takes part.
            trained = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
            if self._client is not None and self._client.has_weights:
                _write(trained.detach(), torch.from_numpy(self._client.shared[name]))
        if self._client is not None:
            count = distributed.get_world_size() if self._is_distributed else 1
            examples = count * self._examples or None
            self._client.hand_over(
                steps=self._local_steps, examples=examples, loss=loss, metrics=self._metrics
            )
        self._local_steps = self._examples = 0
        self._reported_losses, self._output_losses, self._metrics = [], [], {}
        self._load_weights()
        self._exchanged_at = time.perf_counter()
        if self._client is not None and len(self._costs) < TIMED_EXCHANGES:
            self._warn_if_costly((self._exchanged_at - trained_at) / step_s)

    def _warn_if_costly(self, cost: float) -> None:
        """Warn once if rounds are too short. `cost` is an exchange's duration in steps."""
        self._costs.append(cost)
        median_cost = median(self._costs)
        if len(self._costs) == TIMED_EXCHANGES and median_cost > COST_MAX * self.steps:
            log.warning(
                "exchanging weights takes %.0f%% of the training time; make rounds longer with "
                "`shoal parameters %s --set local_steps=%d`",
                100 * median_cost / (median_cost + self.steps),
                self._directory,
                math.ceil(median_cost / COST_TARGET),
            )

    def _evaluate(
        self, measure: Measure, weights: Mapping[str, NDArray[np.float32]]
    ) -> float | Mapping[str, float]:
        """Evaluate a checkpoint in the module. The training weights are restored afterwards."""
        modes = [(layer, layer.training) for layer in self._module.modules()]
        try:
            with torch.no_grad():
                for name, values in weights.items():
                    self._tensors[name].copy_(torch.from_numpy(values))
                return measure(self._module.eval())
        finally:
            for layer, mode in modes:
                layer.training = mode

    def _load_weights(self) -> None:
        """Load the weights to continue training from."""
        is_new = False
        if self._client is not None:
            is_new = self._client.await_weights()
            self.steps, self.done = self._client.steps, self._client.done
        self.steps, self.done, is_new = self._broadcast((self.steps, self.done, is_new))
        if not is_new:
            # The run has ended, and this program continues on its own.
            return
        shared = self._client.shared if self._client else {}
        with torch.no_grad():
            for name, tensor in self._tensors.items():
                values = torch.from_numpy(shared[name]) if shared else None
                if self._is_distributed:
                    _broadcast_tensor(tensor, values, self._group)
                elif values is not None:
                    tensor.copy_(values)

    def _broadcast(self, values: Any) -> Any:
        """Broadcast the values of rank 0 to all processes."""
        if self._is_distributed:
            objects = [values]
            distributed.broadcast_object_list(objects, src=0, group=self._group)
            return objects[0]
        return values


def _new_group() -> "distributed.ProcessGroup | None":
    """Return a separate process group for broadcasting weights, or None for the default one.

    A gloo thread needs the GIL to release the last tensor it sent, and DDP holds the GIL while it
    waits for its group's threads to exit. A program that ends with our broadcast would deadlock.
    """
    if "nccl" in distributed.get_backend_config():
        return None
    # The other ranks wait for as long as rank 0 waits for its node.
    group: distributed.ProcessGroup = distributed.new_group(timeout=timedelta(days=365))
    return group


def _keep_in_eval_mode(layer: torch.nn.Module, args: Any) -> None:
    # Runs before every call, because trainers repeatedly put the whole model in training mode.
    layer.training = False


def shared_tensors(
    module: torch.nn.Module, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, torch.Tensor]:
    """Return a module's tensors under the names that the mesh uses.

    `shapes` has the mesh's shapes. Raises ValueError if the module lacks one of these tensors or
    trains another one.
    """
    tensors: dict[str, torch.Tensor] = {}
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        bare = WRAPPERS.sub("", name)
        # A mesh uses the names of the module, or those in Transformers and PEFT files.
        aliases = (name, bare, ADAPTER_PART.sub("", bare), name_in_files(bare))
        key = next((alias for alias in aliases if alias in shapes), None)
        if key is not None:
            if tensor.shape != shapes[key]:
                raise ValueError(
                    f"{name} has shape {tuple(tensor.shape)} in the module but {shapes[key]} in "
                    "the mesh; use the model that the mesh was created from"
                )
            tensors[key] = tensor
        elif tensor.requires_grad:
            raise ValueError(
                f"the module trains {name}, which is not part of the mesh's model; freeze it with "
                "requires_grad_(False), or create a mesh from this module"
            )
    if missing := sorted(shapes.keys() - tensors.keys()):
        raise ValueError(
            f"the module lacks the mesh's tensor {missing[0]}; use the model that the mesh was "
            "created from"
        )
    return {name: tensors[name] for name in shapes}


def _write(trained: torch.Tensor, shared: torch.Tensor) -> None:
    """Overwrite the shared starting weights with the trained ones.

    A lower-precision tensor was rounded when training began. That rounding is not part of the
    update, so only the difference is applied.
    """
    if trained.dtype == torch.float32:
        shared.copy_(trained)
        return
    start = shared.to(trained.dtype).float()
    shared.add_(trained.float().cpu() - start)


def _broadcast_tensor(
    tensor: torch.Tensor, shared: torch.Tensor | None, group: "distributed.ProcessGroup | None"
) -> None:
    """Set a tensor to the mesh's values on every rank. `shared` is None except on rank 0."""
    full = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    if shared is not None:
        full.copy_(shared)
    if hasattr(tensor, "device_mesh"):
        from torch.distributed.tensor import DTensor, distribute_tensor

        assert isinstance(tensor, DTensor)
        # The values come from the first rank of the device mesh.
        shards = distribute_tensor(full, tensor.device_mesh, tensor.placements)
        tensor.to_local().copy_(shards.to_local())
        return
    distributed.broadcast(full, src=0, group=group)
    tensor.copy_(full)
