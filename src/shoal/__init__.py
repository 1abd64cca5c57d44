"""Shoal: train one model together on many machines, with no server in the middle.

`shoal.load` opens a checkpoint, and `shoal.losses` returns those of a run as a table. With
`shoal.join_training` or `shoal.MeshCallback` a program of your own trains as a member. `shoal.Task`
is what a mesh trains that is not text.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.node.membership.own_model import found_mesh
    from shoal.node.models.open_model import load
    from shoal.node.telemetry.run_summary import loss_table as losses
    from shoal.training.lightning_callback import LightningCallback
    from shoal.training.own_program import join_training
    from shoal.training.task import Cursor, Task
    from shoal.training.trainer_callback import MeshCallback

__version__ = "0.1.0"
__all__ = [
    "Cursor",
    "LightningCallback",
    "MeshCallback",
    "Task",
    "found_mesh",
    "join_training",
    "load",
    "losses",
]


def __getattr__(name: str) -> Any:
    # Loaded when they are asked for: `shoal status` has no use for torch.
    if name in ("Cursor", "Task"):
        from shoal.training import task

        return getattr(task, name)
    if name == "found_mesh":
        from shoal.node.membership.own_model import found_mesh

        return found_mesh
    if name == "join_training":
        from shoal.training.own_program import join_training

        return join_training
    if name == "MeshCallback":
        from shoal.training.trainer_callback import MeshCallback

        return MeshCallback
    if name == "LightningCallback":
        from shoal.training.lightning_callback import LightningCallback

        return LightningCallback
    if name == "load":
        from shoal.node.models.open_model import load

        return load
    if name == "losses":
        from shoal.node.telemetry.run_summary import loss_table

        return loss_table
    raise AttributeError(f"module shoal has no {name}")
