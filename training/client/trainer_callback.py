"""The path under which the docs of earlier releases show `MeshCallback`."""

from shoal.client.trainer_callback import MeshCallback

__all__ = ["MeshCallback"]
