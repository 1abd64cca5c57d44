"""Authorises every call on the members' port, and ends calls of members that are removed.

The handshake refuses non-members, but connections, sessions and streams outlive a membership. So
every call is checked against the current members before a servicer sees it, and running calls are
ended when their caller is removed. Results are cached by certificate, so messages of a stream cost
nothing.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import structlog

from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.certificates import Presented, read_leaf
from shoal.node.identity.identity import short

log = structlog.get_logger()

TLS_VERSION = b"TLSv1.3"
LAST_MESSAGE_S = 30.0


class Gate(grpc.aio.ServerInterceptor):
    """Passes calls of members on to the servicers, and identifies callers."""

    def __init__(self, admitted: AdmittedPeers, meters: Meters) -> None:
        self._admitted = admitted
        self._meters = meters
        self._calls: dict[asyncio.Task[Any], bytes] = {}
        self._out: set[asyncio.Task[Any]] = set()
        admitted.watchers.append(self.refresh)

    def caller(self, context: Any) -> Presented:
        """Return who makes this call; raises PeerError unless it is a member with a valid leaf."""
        facts = context.auth_context()
        if facts.get("ssl_tls_version") != [TLS_VERSION]:
            raise PeerError("wrong-tls", "TLS 1.3 is required")
        (pem,) = facts.get("x509_pem_cert") or (b"",)
        presented = read_leaf(pem)
        # Neither a resumed session nor an old connection has shown its current leaf.
        if not presented.not_before <= self._admitted.now() <= presented.not_after:
            raise PeerError(
                "leaf-expired",
                f"the certificate of {short(presented.node_id)} is not valid now; check the clocks",
            )
        if not self._admitted.admits(presented.node_id):
            raise PeerError(
                "not-a-member", f"{short(presented.node_id)} is not a member of this mesh"
            )
        return presented

    def refresh(self) -> None:
        """End the calls of former members."""
        for task, peer in list(self._calls.items()):
            if task not in self._out and not self._admitted.admits(peer):
                log.info("call.cut", peer=short(peer))
                self._out.add(task)
                task.cancel()

    async def intercept_service(self, continuation: Any, details: Any) -> Any:
        """Wrap the method's handler with the check."""
        handler = await continuation(details)
        if handler is None:
            return None
        for kind in ("unary_unary", "unary_stream", "stream_unary", "stream_stream"):
            behaviour = getattr(handler, kind)
            if behaviour is not None:
                return handler._replace(**{kind: self._guarded(behaviour)})
        raise AssertionError("unknown type of gRPC handler")

    def _guarded(self, behaviour: Callable[..., Any]) -> Callable[..., Any]:
        async def answer(request: Any, context: Any) -> Any:
            try:
                with self._during(context):
                    return await behaviour(request, context)
            except PeerError as error:
                await self._turn_away(context, error)

        async def stream(request: Any, context: Any) -> None:
            try:
                with self._during(context):
                    async for each in behaviour(request, context):
                        await self._write(context, each)
            except PeerError as error:
                await self._turn_away(context, error)

        return stream if inspect.isasyncgenfunction(behaviour) else answer

    async def _write(self, context: Any, message: Any) -> None:
        """Send one message of a stream; a caller removed meanwhile still gets this one.

        gRPC can only end a call while no message is being sent on it, and a caller that does not
        read blocks sending.
        """
        task, writing = asyncio.current_task(), asyncio.ensure_future(context.write(message))
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:
            if task in self._out:
                await asyncio.wait((writing,), timeout=LAST_MESSAGE_S)
            if not writing.done():
                # Leave it to the end of the connection.
                self._out.discard(task)
                writing.cancel()
            raise

    @contextmanager
    def _during(self, context: Any) -> Iterator[None]:
        """Register a running call; raises PeerError once its caller is not a member."""
        peer = self.caller(context).node_id
        task = asyncio.current_task()
        assert task is not None, "a call is a task"
        self._calls[task] = peer
        try:
            yield
        except asyncio.CancelledError:
            if task not in self._out:
                raise
            task.uncancel()
            raise PeerError("not-a-member", f"{short(peer)} is no longer a member") from None
        finally:
            self._out.discard(task)
            del self._calls[task]

    async def _turn_away(self, context: Any, error: PeerError) -> None:
        self._meters.rejected[error.reason] += 1
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
