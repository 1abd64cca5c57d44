"""The path under which the docs of earlier releases show `ModuleTraining`."""

from shoal.client.modules import ModuleTraining

__all__ = ["ModuleTraining"]
