"""A released import path; the code is in client/."""

from shoal.training.client.arrays import ArrayTraining, Diverged  # noqa: F401
from shoal.training.client.join import join_training  # noqa: F401
