"""A callback by which a Trainer of Lightning joins a mesh."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from shoal.training.own_module import Measure, ModuleTraining

# Lightning comes under two names, and a Trainer takes only callbacks of its own.
if TYPE_CHECKING or "lightning" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch import Callback
    from lightning.pytorch.utilities.data import extract_batch_size
else:
    from pytorch_lightning import Callback
    from pytorch_lightning.utilities.data import extract_batch_size


class LightningCallback(Callback):
    """Shares what a Trainer learns, and ends its training when the mesh has learned all."""

    def __init__(
        self,
        directory: str | Path,
        module: torch.nn.Module | None = None,
        measure: Measure | None = None,
    ) -> None:
        """As `join_training`. module: the part of the LightningModule that the mesh was founded of,
        if not the whole."""
        self._directory, self._module, self._measure = directory, module, measure
        self._mesh: ModuleTraining | None = None
        self._steps = self._examples = 0

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Take the mesh's weights."""
        module = pl_module if self._module is None else self._module
        self._mesh = ModuleTraining(self._directory, module, self._measure)
        self._steps, self._examples = trainer.global_step, 0

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count a step, unless gradients are still being added up."""
        assert self._mesh is not None, "training has begun"
        self._examples += extract_batch_size(batch)
        if trainer.global_step == self._steps:
            return
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:
            # Lightning has divided it by this.
            loss = loss * trainer.accumulate_grad_batches
        self._mesh.log(trainer.callback_metrics)
        self._mesh.step(self._examples, loss)
        self._steps, self._examples = trainer.global_step, 0
        if self._mesh.done:
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Exchange the last steps, and leave."""
        if self._mesh is not None:
            self._mesh.close()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Leave, also on Ctrl-C."""
        if self._mesh is not None:
            self._mesh.close(finish=False)
