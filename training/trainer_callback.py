"""A callback by which any Trainer of transformers, and what is built on it, joins a mesh."""

from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from shoal.training.own_module import Measure, ModuleTraining


class MeshCallback(TrainerCallback):
    """Shares what a Trainer learns, and ends its training when the mesh has learned all."""

    def __init__(self, directory: str | Path, measure: Measure | None = None) -> None:
        """As `join_training`."""
        self._directory, self._measure = directory, measure
        self._mesh: ModuleTraining | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **further: Any) -> None:
        """Take the mesh's weights."""
        if self._mesh is not None:
            # A Trainer tells no callback that it was interrupted.
            self._mesh.close(finish=False)
        self._mesh = ModuleTraining(self._directory, further["model"], self._measure)

    def on_step_end(self, args: Any, state: Any, control: Any, **further: Any) -> None:
        """Count a step."""
        assert self._mesh is not None, "training has begun"
        self._mesh.step(args.per_device_train_batch_size * args.gradient_accumulation_steps)
        if self._mesh.done:
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, **further: Any) -> None:
        """Pass on what the Trainer logs."""
        if self._mesh is not None:
            self._mesh.log(further["logs"])

    def on_train_end(self, args: Any, state: Any, control: Any, **further: Any) -> None:
        """Exchange the last steps, and leave."""
        if self._mesh is not None:
            self._mesh.close()
