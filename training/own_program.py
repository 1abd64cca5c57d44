"""A released import path; the code is in client/arrays.py."""

from shoal.training.client.arrays import ArrayTraining, join_training  # noqa: F401
