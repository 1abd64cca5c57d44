"""Import optional dependencies."""

import importlib
from typing import Any

from shoal.training.errors import TrainingError


def library(name: str, extra: str = "tasks", user: str = "this task") -> Any:
    """Import an optional module; raises TrainingError with the extra that installs it."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise TrainingError(
            f"{user} needs the package {name.partition('.')[0]}; run `pip install '.[{extra}]'` "
            "in a clone of Shoal"
        ) from None
