"""Shoal: peer-to-peer federated learning for PyTorch.

`shoal.create_mesh` creates a mesh from a model. `shoal.join_training`, `shoal.MeshCallback` and
`shoal.LightningCallback` connect your own training loop to it. `shoal.load` loads a checkpoint, and
`shoal.losses` returns a run's losses as a table. Subclass `shoal.Task` to train a custom module on
custom data.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.node.membership.own_model import create_mesh, found_mesh
    from shoal.node.models.open_model import load
    from shoal.node.telemetry.run_summary import loss_table as losses
    from shoal.training.client.join import join_training
    from shoal.training.client.lightning_callback import LightningCallback
    from shoal.training.client.trainer_callback import MeshCallback
    from shoal.training.task import Cursor, Task

__version__ = "0.1.0"
__all__ = [
    "Cursor",
    "LightningCallback",
    "MeshCallback",
    "Task",
    "create_mesh",
    "found_mesh",
    "join_training",
    "load",
    "losses",
]


def __getattr__(name: str) -> Any:
    # Imported lazily, so that commands such as `shoal status` do not load torch.
    if name in ("Cursor", "Task"):
        from shoal.training import task

        return getattr(task, name)
    if name in ("create_mesh", "found_mesh"):
        from shoal.node.membership.own_model import create_mesh

        return create_mesh
    if name == "join_training":
        from shoal.training.client.join import join_training

        return join_training
    if name == "MeshCallback":
        from shoal.training.client.trainer_callback import MeshCallback

        return MeshCallback
    if name == "LightningCallback":
        from shoal.training.client.lightning_callback import LightningCallback

        return LightningCallback
    if name == "load":
        from shoal.node.models.open_model import load

        return load
    if name == "losses":
        from shoal.node.telemetry.run_summary import loss_table

        return loss_table
    raise AttributeError(f"module 'shoal' has no attribute {name!r}")
