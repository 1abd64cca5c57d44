"""A released import path; the code is in client/modules.py."""

from shoal.training.client.modules import ModuleTraining  # noqa: F401
