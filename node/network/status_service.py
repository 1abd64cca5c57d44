"""The service Inspect: a node's status, for its operator and for members."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from shoal.node.common.owner import is_token
from shoal.node.network.public_replies import public
from shoal.proto import inspect_pb2, inspect_pb2_grpc

WATCH_INTERVAL_MS_MIN = 100
# Asks for a status whose size does not grow with the mesh.
BRIEF_METADATA = "shoal-brief"
# Carries "Bearer TOKEN", with the token in the node's directory.
TOKEN_METADATA, BEARER = "authorization", "Bearer "


class InspectServicer(inspect_pb2_grpc.InspectServicer):
    """Answers queries about the node."""

    def __init__(
        self,
        status: Callable[[], inspect_pb2.StatusReply],
        brief: Callable[[], inspect_pb2.StatusReply],
        explain: Callable[[int], inspect_pb2.ExplainReply],
        token: str | None = None,
    ) -> None:
        """`token` is what a caller needs for whole replies; None where a gate checks callers."""
        self._token = token
        self._status = status
        self._brief = brief
        self._explain = explain

    def may_see_all(self, context: Any) -> bool:
        """Whether the caller gets whole replies."""
        given = dict(context.invocation_metadata()).get(TOKEN_METADATA, "")
        return self._token is None or is_token(given.removeprefix(BEARER), self._token)

    def _shown[M: Message](self, reply: M, context: Any) -> M:
        return reply if self.may_see_all(context) else public(reply)

    async def Status(
        self, request: inspect_pb2.StatusRequest, context: Any
    ) -> inspect_pb2.StatusReply:
        """Return this node's status."""
        is_brief = BRIEF_METADATA in dict(context.invocation_metadata())
        return self._shown(self._brief() if is_brief else self._status(), context)

    async def Watch(
        self, request: inspect_pb2.WatchRequest, context: Any
    ) -> AsyncIterator[inspect_pb2.StatusReply]:
        """Stream this node's status at intervals."""
        interval_ms = max(WATCH_INTERVAL_MS_MIN, request.interval_ms or 1000)
        while True:
            yield self._shown(self._status(), context)
            await asyncio.sleep(interval_ms / 1000)

    async def Explain(
        self, request: inspect_pb2.ExplainRequest, context: Any
    ) -> inspect_pb2.ExplainReply:
        """Explain how the checkpoint of a round was created."""
        return self._shown(self._explain(request.round), context)

    async def ListJobs(
        self, request: inspect_pb2.ListJobsRequest, context: Any
    ) -> inspect_pb2.ListJobsReply:
        """Refuse. Only a servicer of the layer above answers this (services.py)."""
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "this port lists no jobs")
        raise AssertionError("abort always raises")
