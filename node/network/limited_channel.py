"""A channel that checks each reply against its limits (message_screen.py) before parsing it."""

from collections.abc import Sequence
from functools import cache
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool

from shoal.node.network.message_screen import Screen


@cache
def method_at(path: str) -> Any:
    """Return the descriptor of a method such as "/shoal.v1.Mesh/Link"."""
    pool: Any = descriptor_pool.Default()
    return pool.FindMethodByName(path[1:].replace("/", "."))


def screened(channel: grpc.aio.Channel, *screens: Screen[Any]) -> grpc.aio.Channel:
    """Return a channel for a generated stub, which validates the replies of these types.

    Other replies must have no repeated fields, so that the transport's size limit suffices.
    """
    return cast(grpc.aio.Channel, _Screened(channel, screens))


class _Screened:
    def __init__(self, channel: grpc.aio.Channel, screens: Sequence[Screen[Any]]) -> None:
        self._channel = channel
        self._screens = {each.descriptor: each for each in screens}

    def unary_unary(self, method: str, **how: Any) -> object:
        return self._channel.unary_unary(method, **self._strictly(method, how))

    def unary_stream(self, method: str, **how: Any) -> object:
        return self._channel.unary_stream(method, **self._strictly(method, how))

    def stream_stream(self, method: str, **how: Any) -> object:
        return self._channel.stream_stream(method, **self._strictly(method, how))

    def _strictly(self, method: str, how: dict[str, Any]) -> dict[str, Any]:
        screen = self._screens.get(method_at(method).output_type)
        return how if screen is None else {**how, "response_deserializer": screen.receive}
