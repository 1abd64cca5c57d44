"""Shoal: peer-to-peer federated learning for PyTorch.

`shoal.create_mesh` creates a mesh from a model. `shoal.join_training`, `shoal.MeshCallback` and
`shoal.LightningCallback` connect your own training loop to it. `shoal.load` loads a checkpoint, and
`shoal.losses` returns a run's losses as a table. Subclass `shoal.Task` to train a custom module on
custom data, and `shoal.Strategy` to combine the members' updates in your own way.
`shoal.Jobs` proposes further models and analyses to the members of a mesh, and decides on theirs.
"""

import re
import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.aggregation.strategies.strategy import Strategy
    from shoal.node.common.errors import UserError
    from shoal.node.creation.api import create_mesh, found_mesh
    from shoal.node.jobs.api import Jobs
    from shoal.node.telemetry.run_summary import loss_table as losses
    from shoal.serving.open_model import load
    from shoal.training.client.join import join_training
    from shoal.training.client.lightning_callback import LightningCallback
    from shoal.training.client.trainer_callback import MeshCallback
    from shoal.training.task import Cursor, Task

__version__ = "0.1.0"
__all__ = [
    "Cursor",
    "Jobs",
    "LightningCallback",
    "MeshCallback",
    "Strategy",
    "Task",
    "UserError",
    "create_mesh",
    "found_mesh",
    "join_training",
    "load",
    "losses",
]


# Where each public name is defined.
_MODULES = {
    "Cursor": "training.task:Cursor",
    "Jobs": "node.jobs.api:Jobs",
    "LightningCallback": "training.client.lightning_callback:LightningCallback",
    "MeshCallback": "training.client.trainer_callback:MeshCallback",
    "Strategy": "aggregation.strategies.strategy:Strategy",
    "Task": "training.task:Task",
    "UserError": "node.common.errors:UserError",
    "create_mesh": "node.creation.api:create_mesh",
    "found_mesh": "node.creation.api:found_mesh",
    "join_training": "training.client.join:join_training",
    "load": "serving.open_model:load",
    "losses": "node.telemetry.run_summary:loss_table",
}
# Module paths of earlier releases, which still import.
_MOVED = {
    "shoal.node.cli": "shoal.cli.entry",
    "shoal.node.local_model": "shoal.serving.open_model",
    "shoal.node.membership.own_model": "shoal.node.creation.api",
    "shoal.node.models": "shoal.serving",
    "shoal.node.models.open_model": "shoal.serving.open_model",
    "shoal.training.kinds": "shoal.training.tasks",
    "shoal.training.kinds.media": "shoal.training.data.media",
    "shoal.training.kinds.writers": "shoal.training.tasks.seq2seq",
    "shoal.training.lightning_callback": "shoal.training.client.lightning_callback",
    "shoal.training.own_module": "shoal.training.client.modules",
    "shoal.training.own_program": "shoal.training.client.join",
    "shoal.training.trainer_callback": "shoal.training.client.trainer_callback",
}


def __getattr__(name: str) -> Any:
    # Imported lazily, so that commands such as `shoal status` do not load torch.
    if name not in _MODULES:
        raise AttributeError(f"module 'shoal' has no attribute {name!r}")
    return resolve_name(f"shoal.{_MODULES[name]}")


def _current_name(name: str) -> str:
    return _MOVED.get(name) or re.sub(r"^shoal\.node\.commands\b", "shoal.cli", name)


class _MovedModules(Loader):
    """Imports a moved module under its former name."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if _current_name(name) != name else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_current_name(module.__name__))


sys.meta_path.insert(0, _MovedModules())
