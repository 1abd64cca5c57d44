"""The workload of a model that only user programs train (client/). Shoal can just open it."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch

from shoal.training.errors import TrainingError
from shoal.training.models.weights_file import MODEL_WEIGHTS
from shoal.training.workload import Defaults, Machine, Workload


def _unknown(*_: Any, **__: Any) -> NoReturn:
    raise TrainingError(
        "this model is trained by a user program, so Shoal does not know its data format or its "
        "loss; load the weights in that program, or set train.program = true to train it"
    )


class ProgramWorkload(Workload):
    """The program has the data, the model and the loss."""

    plan = classmethod(_unknown)
    read = build = prepare = validation_batches = evaluate_source = _unknown

    def defaults(self, data: Sequence[Any], machine: Machine, *, ends: bool) -> Defaults:
        return Defaults({"program": True})

    def open(self, directory: Path) -> torch.nn.Module:
        config = self.settings.model
        if (model_class := class_of(config)) is None:
            named = "".join(f" of the module {name}" for name in config.get("architectures") or ())
            raise TrainingError(
                f"{directory} is a checkpoint{named} trained by a user program; build the model in "
                f"that program and load {MODEL_WEIGHTS} with "
                "load_state_dict(safetensors.torch.load_file(FILE), strict=False)"
            )
        module: torch.nn.Module = model_class.from_pretrained(directory, local_files_only=True)
        return module


def class_of(config: Mapping[str, Any]) -> Any:
    """Return the class of transformers that a configuration names, or None."""
    if "model_type" not in config or not config.get("architectures"):
        return None
    import transformers

    named = getattr(transformers, str(config["architectures"][0]), None)
    is_model = isinstance(named, type) and issubclass(named, transformers.PreTrainedModel)
    return named if is_model else None
