"""The HTTP API for classifiers and other built-in tasks.

All tasks use the format of Hugging Face inference endpoints; embeddings and transcriptions also use
OpenAI's.
"""

import array
import asyncio
import base64
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

from starlette.applications import Starlette
from starlette.datastructures import UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from shoal.serving.answers import Origin
from shoal.serving.api import READ_MAX_S, AccessGuard, read_body, refuse
from shoal.serving.errors import RequestError
from shoal.serving.requests import BODY_BYTES_MAX, MODEL

INPUTS_MAX = 256
FILE_BYTES_MAX = 25 << 20
SORTING, EMBEDDING, HEARING = (
    "text-classification",
    "feature-extraction",
    "automatic-speech-recognition",
)


class Predictor(NamedTuple):
    """A model for a built-in task.

    answer: predicts for one text or the bytes of one file; blocks, and raises ValueError. tokens:
    counts the tokens that the model reads of a text.
    """

    task: str
    takes_files: bool
    answer: Callable[[Any], Any]
    tokens: Callable[[str], int]
    origin: Origin


# Returns a model's predictions for some inputs.
Ask = Callable[[Sequence[Any]], Awaitable[list[Any]]]
Handler = Callable[[Request, bytes, Predictor, Ask], Awaitable[Response]]


def make_app(
    current: Callable[[], Predictor],
    run: Callable[[Callable[[], Any]], Awaitable[Any]],
    *,
    key: str,
    hosts: Collection[str],
    requests_max: int,
) -> Starlette:
    """Return the ASGI application; the arguments are as in scheduler.ServerContext."""
    places = asyncio.Semaphore(requests_max)

    async def handle(handler: Handler, request: Request) -> Response:
        # A form on another site can send a file, but always with an Origin header.
        if "origin" in request.headers and not key:
            raise RequestError(
                "requests from web pages are accepted only if the server has an API key", status=403
            )
        model = current()

        async def ask(inputs: Sequence[Any]) -> list[Any]:
            return [await run(partial(model.answer, each)) for each in inputs]

        async with places:
            try:
                async with asyncio.timeout(READ_MAX_S):
                    body = await read_body(
                        request, FILE_BYTES_MAX if model.takes_files else BODY_BYTES_MAX
                    )
                response = await handler(request, body, model, ask)
            except RequestError:
                raise
            except (ClientDisconnect, TimeoutError):
                raise RequestError(
                    "the client took too long to send the request", status=408
                ) from None
            except (ValueError, RecursionError, MultiPartException) as error:
                raise RequestError(f"{error!s:.200}") from None
        response.headers.update(model.origin.headers)
        return response

    async def about(request: Request) -> Response:
        model = current()
        return JSONResponse(
            {"status": "ok", "task": model.task, "post": [*paths], "shoal": model.origin.to_json()}
        )

    paths: dict[str, Handler] = {"/predict": _predict}
    if current().task == EMBEDDING:
        paths["/v1/embeddings"] = _embeddings
    if current().task == HEARING:
        paths["/v1/audio/transcriptions"] = _transcription
    return Starlette(
        routes=[
            Route("/", about),
            Route("/health", about),
            *(Route(path, partial(handle, each), methods=["POST"]) for path, each in paths.items()),
        ],
        middleware=[Middleware(AccessGuard, key=key, hosts=hosts)],
        exception_handlers={RequestError: refuse},
    )


async def _predict(request: Request, body: bytes, model: Predictor, ask: Ask) -> Response:
    if model.takes_files and not body.startswith(b"{"):
        return JSONResponse((await ask([body]))[0])
    fields, texts = _inputs(body, "inputs")
    answers = await ask([*map(base64.b64decode, texts)] if model.takes_files else texts)
    # Clients expect the labels of a single text within a list too.
    is_one = isinstance(fields["inputs"], str) and model.task != SORTING
    return JSONResponse(answers[0] if is_one else answers)


async def _embeddings(request: Request, body: bytes, model: Predictor, ask: Ask) -> Response:
    fields, texts = _inputs(body, "input")
    vectors = await ask(texts)
    if fields.get("encoding_format") == "base64":
        vectors = [base64.b64encode(array.array("f", each)).decode() for each in vectors]
    data = [
        {"object": "embedding", "index": index, "embedding": each}
        for index, each in enumerate(vectors)
    ]
    tokens = await asyncio.to_thread(lambda: sum(map(model.tokens, texts)))
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return JSONResponse({"object": "list", "data": data, "model": MODEL, "usage": usage})


async def _transcription(request: Request, body: bytes, model: Predictor, ask: Ask) -> Response:
    async def whole() -> AsyncGenerator[bytes, None]:
        yield body

    if "content-type" not in request.headers:
        raise RequestError("the request must have the content type multipart/form-data", status=415)
    form = await MultiPartParser(request.headers, whole(), max_files=1, max_fields=32).parse()
    try:
        file, shape = form.get("file"), form.get("response_format", "json")
        if not isinstance(file, UploadFile):
            raise RequestError(
                'the audio file is missing; send it in the form field "file"', parameter="file"
            )
        if shape not in ("json", "text"):
            raise RequestError("response_format must be json or text", parameter="response_format")
        (answer,) = await ask([await file.read()])
    finally:
        await form.close()
    return JSONResponse(answer) if shape == "json" else PlainTextResponse(answer["text"])


def _inputs(body: bytes, name: str) -> tuple[dict[str, Any], list[str]]:
    """A request, and the text or texts under a name in it."""
    fields = json.loads(body)
    value = fields.get(name) if isinstance(fields, dict) else None
    texts = value if isinstance(value, list) else [value]
    if not 1 <= len(texts) <= INPUTS_MAX or not all(isinstance(each, str) for each in texts):
        raise RequestError(
            f'"{name}" must be a string or a list of 1 to {INPUTS_MAX} strings', parameter=name
        )
    # Replace unpaired surrogates, which tokenizers reject.
    return fields, [str(each).encode(errors="replace").decode() for each in texts]
