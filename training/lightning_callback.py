"""A released import path; the code is in client/lightning_callback.py."""

from shoal.training.client.lightning_callback import LightningCallback  # noqa: F401
