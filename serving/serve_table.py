"""`shoal serve` for a regression model.

POST /predict takes {"inputs": ROW} or {"inputs": [ROW, ...]}, where a row maps column names to
values. For a model with a term for the site, the optional field "site" names the site. For a
Cox model with horizons, "horizon" chooses one.
"""

import asyncio
import math
from collections.abc import Collection
from typing import Any

import structlog
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from shoal.analysis.errors import AnalysisError
from shoal.analysis.models.model import Model
from shoal.serving.api import READ_MAX_S, AccessGuard, read_body, refuse
from shoal.serving.errors import RequestError, unsupported
from shoal.serving.requests import BODY_BYTES_MAX, read_object
from shoal.serving.serve import OWN_HOSTS, answer, bind, stop_on_signals, url_of

ROWS_MAX = 10_000

log = structlog.get_logger()


def make_app(model: Model, *, key: str, hosts: Collection[str], requests_max: int) -> Starlette:
    """Return the ASGI application; the arguments are as in scheduler.ServerContext."""
    places = asyncio.Semaphore(requests_max)

    async def predict(request: Request) -> Response:
        if "origin" in request.headers and not key:
            raise RequestError(
                "requests from web pages are accepted only if the server has an API key", status=403
            )
        async with places:
            try:
                async with asyncio.timeout(READ_MAX_S):
                    body = await read_body(request, BODY_BYTES_MAX)
            except (ClientDisconnect, TimeoutError):
                raise RequestError(
                    "the client took too long to send the request", status=408
                ) from None
            return JSONResponse(await asyncio.to_thread(_predictions, model, body))

    async def about(request: Request) -> Response:
        facts = {"family": model.family, "columns": model.columns, "output": model.output}
        horizons = {"horizons": model.horizons} if model.horizons else {}
        return JSONResponse({"status": "ok", "post": ["/predict"], **facts, **horizons})

    return Starlette(
        routes=[
            Route("/", about),
            Route("/health", about),
            Route("/predict", predict, methods=["POST"]),
        ],
        middleware=[Middleware(AccessGuard, key=key, hosts=hosts)],
        exception_handlers={RequestError: refuse},
    )


def _predictions(model: Model, body: bytes) -> Any:
    content = read_object(body)
    inputs, site = content.pop("inputs", None), content.pop("site", None)
    horizon = content.pop("horizon", None)
    if horizon is not None and type(horizon) not in (int, float):
        raise RequestError("horizon must be a number", parameter="horizon")
    for name in content:
        raise unsupported(name)
    rows = inputs if isinstance(inputs, list) else [inputs]
    if len(rows) > ROWS_MAX or not all(map(_is_row, rows)):
        raise RequestError(
            f"inputs must be an object that maps columns to values, or a list of up to "
            f"{ROWS_MAX:,} such objects",
            parameter="inputs",
        )
    try:
        site = None if site is None else str(site)
        values = model.predict(rows, site=site, horizon=horizon).tolist()
    except AnalysisError as error:
        # JSON can hold lone surrogates, which a response cannot.
        raise RequestError(str(error).encode(errors="replace").decode()) from None
    answers = [{model.output: each if math.isfinite(each) else None} for each in values]
    return answers if isinstance(inputs, list) else answers[0]


def _is_row(row: object) -> bool:
    return isinstance(row, dict) and not any(isinstance(each, dict | list) for each in row.values())


async def run(model: Model, listen: str, *, key: str, requests_max: int) -> None:
    """Serve a model until Ctrl-C or SIGTERM; raises UserError as `bind`."""
    stop, listener = stop_on_signals(), bind(listen)
    log.info("serve.listening", url=f"{url_of(listener)}predict", family=model.family)
    app = make_app(model, key=key, hosts=() if key else OWN_HOSTS, requests_max=requests_max)

    await answer(app, listener, stop, stop.wait())
