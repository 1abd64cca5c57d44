"""The server of `shoal dashboard`: static files, and one stream of events.

It listens on loopback only, unencrypted, and answers only those who know the token that it prints.
Pages of other sites in the same browser can neither read it (no CORS, and the Host header must name
this machine) nor frame it (common/web_page.py).
"""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from shoal.node.common.addresses import bracketed, is_loopback, split_address
from shoal.node.common.errors import UserError
from shoal.node.common.owner import is_token, new_token
from shoal.node.common.web_page import WithHeaders, page_files
from shoal.node.telemetry.job_poller import JobWatch
from shoal.node.telemetry.mesh_poller import MeshWatch

PAGE = Path(__file__).parent / "page"
READERS_MAX = 32
NO_TOKEN = "Open the address that `shoal dashboard` has printed, including its token."


class _RequireToken:
    """Middleware that admits a request with the token in its URL, and then by a cookie."""

    def __init__(self, app: ASGIApp, token: str) -> None:
        self._app, self._token = app, token

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = HTTPConnection(scope)
        # A browser keeps one set of cookies for all ports, and several dashboards may be open.
        name = f"shoal-token-{request.headers['host'].rpartition(':')[2]}"

        async def with_cookie(message: Message) -> None:
            if message["type"] == "http.response.start":
                cookie = f"{name}={self._token}; HttpOnly; Path=/; SameSite=Strict"
                MutableHeaders(scope=message).append("Set-Cookie", cookie)
            await send(message)

        if is_token(request.query_params.get("token", ""), self._token):
            await self._app(scope, receive, with_cookie)
        elif is_token(request.cookies.get(name, ""), self._token):
            await self._app(scope, receive, send)
        else:
            await PlainTextResponse(NO_TOKEN, 403)(scope, receive, send)


async def _stream(
    watch: MeshWatch, jobs: JobWatch | None, ending: Callable[[], bool], *, has_model: bool
) -> AsyncIterator[str]:
    """Server-sent events: the current state of the mesh, and what is new to this reader."""
    entries, sent, sent_jobs = watch.past(), watch.journal.count, None
    while not ending():
        data = {"mesh": watch.snapshot, "entries": entries, "has_model": has_model}
        if jobs and jobs.view is not sent_jobs:
            data["jobs"] = sent_jobs = jobs.view
        yield f"data: {json.dumps(data, allow_nan=False)}\n\n"
        await watch.ticked.wait()
        entries, sent = watch.journal.since(sent), watch.journal.count


def make_app(
    watch: MeshWatch,
    ending: Callable[[], bool],
    model_routes: Sequence[BaseRoute],
    jobs: JobWatch | None,
    token: str,
) -> Starlette:
    """Return the ASGI application; its streams end once `ending` is true."""

    async def events(_: Request) -> Response:
        stream = _stream(watch, jobs, ending, has_model=bool(model_routes))
        return StreamingResponse(stream, media_type="text/event-stream")

    return Starlette(
        routes=[
            Route("/events", events),
            *model_routes,
            Mount("/", page_files(PAGE)),
        ],
        middleware=[
            Middleware(WithHeaders),
            Middleware(TrustedHostMiddleware, allowed_hosts=["localhost", "127.0.0.1", "[::1]"]),
            Middleware(_RequireToken, token=token),
        ],
    )


async def serve(
    watch: MeshWatch,
    listen: str,
    ready: Callable[[str], None],
    model_routes: Sequence[BaseRoute] = (),
    jobs: JobWatch | None = None,
) -> None:
    """Serve the page until SIGINT or SIGTERM; raises UserError.

    Args:
        ready: Is called with the address of the page, which includes its token.
        model_routes: The routes for chat and export (serving/dashboard_routes.py).
        jobs: The site's jobs. They include local paths and errors, like the rest of the page.
    """
    listener = _bind(listen)
    host, port = listener.getsockname()[:2]
    server: uvicorn.Server
    token = new_token()
    app = make_app(watch, lambda: server.should_exit, model_routes, jobs, token)
    server = uvicorn.Server(
        uvicorn.Config(
            app,
            lifespan="off",
            log_level="warning",
            access_log=False,
            limit_concurrency=READERS_MAX,
            timeout_graceful_shutdown=2,
        )
    )
    watching = asyncio.create_task(_poll(watch, jobs), name="watch")
    # It only ends with an error, which is raised below.
    watching.add_done_callback(lambda _: setattr(server, "should_exit", True))
    ready(f"http://{bracketed(host)}:{port}/?token={token}")
    try:
        await server.serve(sockets=[listener])
    finally:
        watching.cancel()
        with suppress(asyncio.CancelledError):
            await watching


async def _poll(watch: MeshWatch, jobs: JobWatch | None) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(watch.run())
        if jobs:
            group.create_task(jobs.run())


def _bind(listen: str) -> socket.socket:
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise UserError(f"--listen: {error}") from None
    if not is_loopback(listen):
        raise UserError(
            f"--listen {listen} is reachable from other machines, but the dashboard is "
            "unencrypted. Listen on 127.0.0.1, and connect remotely with "
            "`ssh -L 7800:127.0.0.1:7800 HOST`"
        )
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise UserError(
            f"cannot listen on {listen}: {error.strerror}; choose another address with --listen"
        ) from None
