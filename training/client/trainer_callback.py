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
        collator = getattr(kwargs.get("train_dataloader"), "collate_fn", None)
        # The Trainer may have wrapped the collator, in order to remove unused columns.
        collator = getattr(collator, "data_collator", collator)
        processor = kwargs.get("processing_class") or getattr(collator, "tokenizer", None)
        self._mesh = ModuleTraining(self._directory, kwargs["model"], self._measure, processor)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Count a step."""
        assert self._mesh is not None, "training has begun"
        self._mesh.step(args.train_batch_size * args.gradient_accumulation_steps)
        if self._mesh.done:
            control.should_training_stop = True

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Exchange the last steps before the Trainer replaces the weights with its best ones."""
        if self._mesh is not None and control.should_training_stop and args.load_best_model_at_end:
            self._mesh.flush()

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Like `on_epoch_end`, for early stopping after the evaluation at the end of an epoch."""
        self.on_epoch_end(args, state, control)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Forward the Trainer's logs to the node."""
        if self._mesh is not None:
            self._mesh.log(kwargs["logs"])

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Exchange the remaining steps and disconnect."""
        if self._mesh is not None:
            self._mesh.close()
