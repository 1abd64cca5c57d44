"""The path under which the docs of earlier releases show `LightningCallback`."""

from shoal.client.lightning_callback import LightningCallback

__all__ = ["LightningCallback"]
