"""A released import path; the code is in client/trainer_callback.py."""

from shoal.training.client.trainer_callback import MeshCallback  # noqa: F401
