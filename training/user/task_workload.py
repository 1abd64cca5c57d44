"""Adapt a Task to the language-model interfaces: a flat model and a data source.

This lets session.py and local_steps.py train a task like a language model.
"""

from collections.abc import Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch.utils.data import Dataset

from shoal.training.device import pick_device
from shoal.training.errors import TrainingError
from shoal.training.models.build import PARAMETERS_MAX
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.weights_file import read_weights
from shoal.training.run_ahead import sent
from shoal.training.task import Cursor, Task
from shoal.training.user.installed_tasks import installed_task, task_errors

WEIGHTS = "model.safetensors"


class TaskModel(FlatModel):
    """A task's module, with the task's loss."""

    def __init__(self, task: Task, seed: int, device: torch.device | None = None) -> None:
        """Build the module with weights initialised from `seed`, preserving the global random
        state. Raises TrainingError if the module cannot be trained in a mesh."""
        self.task = task
        with torch.random.fork_rng(devices=[]), task_errors(type(task).__name__):
            torch.manual_seed(seed)
            module = task.build()
        if not isinstance(module, torch.nn.Module):
            raise TrainingError("a task's build() must return a torch.nn.Module")
        super().__init__(module, device)
        # Masking, if any, is up to the task.
        self.mask_token = None

    def kept_of(self, module: torch.nn.Module) -> Sequence[str]:
        """Return the frozen parameters. Members take them from the mesh, not from `build`."""
        _require_shared(module)
        return [name for name, each in module.named_parameters() if not each.requires_grad]

    def use_bfloat16_if_faster(self) -> None:
        """Do nothing, because a user's module may not work in bfloat16 on a CPU."""

    def loss(
        self,
        windows: Any,
        masks: np.random.Generator | None = None,
        part: int = 0,
        parts: int = 1,
    ) -> torch.Tensor:
        """Return the task's loss for one of its batches (`windows`), a scalar with a gradient."""
        with (
            task_errors(type(self.task).__name__),
            torch.autocast("cuda", torch.bfloat16, enabled=self.device.type == "cuda"),
        ):
            loss = self.task.loss(self.module, moved(windows, self.device))
        if not isinstance(loss, torch.Tensor) or loss.ndim:
            raise TrainingError(f"the loss of {type(self.task).__name__} is not a scalar tensor")
        return loss

    def share_of_loss(
        self, windows: Any, masks: np.random.Generator | None, rank: int, processes: int
    ) -> torch.Tensor:
        """Return the loss: the rank's Examples already contain only its part of the batch."""
        del rank, processes
        return self.loss(windows, masks)


@dataclass(frozen=True, slots=True)
class Examples:
    """One source of a task: examples for training, and held-out ones."""

    task: Task
    source: str
    train: Sized
    held_out: Sized
    # The part of each batch to return: every `processes`-th example, starting at `rank`.
    rank: int = 0
    processes: int = 1

    @classmethod
    def read(cls, task: Task, source: str) -> "Examples":
        """Have the task read the source; raises TrainingError, also if it is empty."""
        with task_errors(type(task).__name__):
            train, held_out = task.read(source)
            sized = cast(Sized, train), cast(Sized, held_out)
            if not all(len(part) for part in sized):
                raise TrainingError(
                    f"the task read an empty training set or held-out set from {source}; add "
                    "examples"
                )
        return cls(task, source, *sized)

    def batch(self, *, seed: int, round: int, step: int, batch: int, sequence: int) -> Any:
        """Return the batch at (seed, round, step), collated by the task."""
        del sequence
        with task_errors(type(self.task).__name__):
            numbers = self.task.choose(len(self.train), Cursor(seed, round, step), batch)
        return self.training_batch(numbers)

    def training_batch(self, numbers: Sequence[int]) -> Any:
        """Return this rank's share of the training examples with these indices, collated."""
        with task_errors(type(self.task).__name__):
            return self._collated(self.train, numbers[self.rank :: self.processes])

    def measured_count(self, batches: int, batch: int) -> int:
        """Return the number of examples that `to_measure` yields."""
        count = min(batches * batch, len(self.held_out))
        return count - count % min(batch, count)

    def to_measure(self, batches: int, batch: int, model: FlatModel) -> Iterator[Any]:
        """Yield held-out examples, evenly spread, in at most `batches` batches of equal size."""
        count = self.measured_count(batches, batch)
        numbers = np.linspace(0, len(self.held_out) - 1, count).astype(np.int64)
        for part in np.split(numbers, range(batch, count, batch)):
            yield moved(self._collated(self.held_out, part.tolist()), model.device)

    def _collated(self, examples: Sized, numbers: Any) -> Any:
        return self.task.collate([cast(Dataset[Any], examples)[number] for number in numbers])


def open_task(directory: Path, config: Mapping[str, Any], named: str | None = None) -> TaskModel:
    """Load a checkpoint's task and weights on the CPU; raises TrainingError.

    `config` is the checkpoint's configuration. For `named`, see `installed_task`.
    """
    model = TaskModel(installed_task(config, named), seed=0, device=pick_device("cpu"))
    model.flat.copy_(read_weights(directory / WEIGHTS, model))
    model.module.eval()
    return model


def moved(batch: Any, device: torch.device) -> Any:
    """Return a batch with its tensors moved to `device`, in the same containers."""
    if isinstance(batch, torch.Tensor):
        return sent(batch, device)
    if isinstance(batch, Mapping):
        return {key: moved(value, device) for key, value in batch.items()}
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(moved(value, device) for value in batch))
    if isinstance(batch, (tuple, list)):
        return type(batch)(moved(value, device) for value in batch)
    return batch


def _require_shared(module: torch.nn.Module) -> None:
    for name, value in module.state_dict(keep_vars=True).items():
        if not isinstance(value, torch.nn.Parameter):
            raise TrainingError(
                f"the module's state_dict contains {name}, which is not a parameter and cannot be "
                "shared; use GroupNorm instead of BatchNorm, and "
                "register_buffer(persistent=False) for constants"
            )
    size = sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
    if not 1 <= size <= PARAMETERS_MAX:
        raise TrainingError(
            f"the module has {size:,} trainable parameters; it must have 1 to {PARAMETERS_MAX:,}"
        )
