"""The path under which the docs of earlier releases show `join_training`."""

from shoal.client.join import join_training

__all__ = ["join_training"]
