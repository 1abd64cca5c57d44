"""Dashboard routes for chatting with a node's model, as in `shoal serve`, and exporting it.

A model takes memory and torch takes seconds, so neither is loaded before the first request.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from shoal.node.common.errors import UserError
from shoal.node.storage.checkpoint_dirs import reading
from shoal.training.errors import TrainingError

if TYPE_CHECKING:
    from shoal.serving.serve import Serving

EXPORTS = "exports"
PRECISION = "q8_0"
FAILURES = (UserError, TrainingError, OSError)


@asynccontextmanager
async def model_routes(node: Path | None) -> AsyncIterator[list[BaseRoute]]:
    """The routes for a node's directory; none without one."""
    if node is None:
        yield []
        return
    async with AsyncExitStack() as opened:
        yield [
            Route("/v1/{rest:path}", _Api(node, opened)),
            Route("/export", partial(_export, node, asyncio.Lock()), methods=["POST"]),
        ]


class _Api:
    """The API of `shoal serve`, loaded at the first request."""

    def __init__(self, node: Path, opened: AsyncExitStack) -> None:
        self._node, self._opened = node, opened
        self._opening = asyncio.Lock()
        self._app: ASGIApp | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            _require_own_page(Request(scope))
            async with self._opening:
                app = self._app = self._app or await self._open()
        except FAILURES as error:
            app = _refusal(error)
        await app(scope, receive, send)

    async def _open(self) -> ASGIApp:
        serving = await asyncio.to_thread(_serving, self._node)
        from shoal.serving.api import make_app

        scheduler = self._opened.enter_context(serving.scheduler())
        self._opened.callback(asyncio.create_task(serving.follow(), name="follow").cancel)
        return make_app(scheduler)


def _serving(node: Path) -> "Serving":
    from shoal.training.process import limit_threads

    # Leave the other cores to the node's training.
    limit_threads(1)
    from shoal.node.storage.base_model import own_base
    from shoal.serving.checkpoint_watcher import CheckpointWatcher
    from shoal.serving.llama_engine import EngineSettings
    from shoal.serving.open_text import TextOpener
    from shoal.serving.serve import Serving
    from shoal.training.device import pick_device

    base = own_base(node, None)
    opener = TextOpener(base=base, device=pick_device("cpu"), engine=EngineSettings())
    watcher = CheckpointWatcher(node, trust=None, open_text=opener, clock=time.time)
    return Serving(watcher, watcher.first())


async def _export(node: Path, turn: asyncio.Lock, request: Request) -> Response:
    try:
        _require_own_page(request)
        async with turn:
            return JSONResponse({"lines": await asyncio.to_thread(_write, node)})
    except FAILURES as error:
        return _refusal(error)


def _write(node: Path) -> list[str]:
    """Export the best checkpoint, unless already done; returns instructions for using the file."""
    from shoal.node.storage.base_model import own_base
    from shoal.serving.export.gguf_file import export, how_to_use
    from shoal.serving.export.modelfile import MODELFILE

    with reading(node) as checkpoint:
        file = node.absolute() / EXPORTS / checkpoint.name / f"shoal-{checkpoint.name}.gguf"
        if not file.exists():
            export(checkpoint, file, PRECISION, base=own_base(node, None))
    return how_to_use(file, file.with_name(MODELFILE))


def _require_own_page(request: Request) -> None:
    """Block cross-site requests: browsers need CORS permission for this header, and get none."""
    if request.headers.get("content-type") != "application/json":
        raise UserError("the request must have the header Content-Type: application/json")


def _refusal(error: Exception) -> Response:
    return JSONResponse({"error": {"message": str(error)}}, 400)
