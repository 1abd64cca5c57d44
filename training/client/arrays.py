"""The path under which the docs of earlier releases show `ArrayTraining`."""

from shoal.client.arrays import ArrayTraining

__all__ = ["ArrayTraining"]
