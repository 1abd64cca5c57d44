"""A callback that connects a Transformers Trainer, or a subclass of it, to a mesh."""

from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from shoal.training.client.modules import Measure, ModuleTraining


class MeshCallback(TrainerCallback):
    """Synchronises a Transformers Trainer with a mesh, and stops it when the mesh's run ends."""

    def __init__(self, directory: str | Path, measure: Measure | None = None) -> None:
        """`directory` and `measure` are as in `shoal.join_training`."""
        self._directory, self._measure = directory, measure
        self._mesh: ModuleTraining | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Load the mesh's weights."""
        if self._mesh is not None:
            # A Trainer does not notify callbacks when it is interrupted.
            self._mesh.close(finish=False)
        self._mesh = ModuleTraining(self._directory, kwargs["model"], self._measure)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Count a step."""
        assert self._mesh is not None, "training has begun"
        self._mesh.step(args.per_device_train_batch_size * args.gradient_accumulation_steps)
        if self._mesh.done:
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Forward the Trainer's logs to the node."""
        if self._mesh is not None:
            self._mesh.log(kwargs["logs"])

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Exchange the remaining steps and disconnect."""
        if self._mesh is not None:
            self._mesh.close()
