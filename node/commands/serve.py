"""The `shoal serve` command; node/models/serve.py has the implementation."""

import asyncio
import time
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from shoal.node.commands.export import Precision
from shoal.node.commands.options import Device
from shoal.node.common.addresses import DEFAULT_SERVE, is_loopback
from shoal.node.common.errors import OK, UserError
from shoal.node.common.progress import progress_bar

KEY_BYTES_MAX = 4096
KEY_CHARACTERS_MIN = 16


class Engine(StrEnum):
    """What writes the text."""

    AUTO = "auto"
    LLAMA = "llama.cpp"
    TORCH = "torch"


def serve(
    directory: Annotated[Path, typer.Argument(help="a node's directory, or a checkpoint")] = Path(),
    listen: Annotated[str, typer.Option(help="host:port for HTTP")] = DEFAULT_SERVE,
    grpc: Annotated[str, typer.Option(help='host:port for gRPC, shoal.v1.Text; "": none')] = "",
    api_key_file: Annotated[
        Path | None, typer.Option(help="file with the API key in its first line")
    ] = None,
    trust: Annotated[
        str | None, typer.Option(metavar="MESH", help="mesh id in hex, or a genesis.json")
    ] = None,
    base: Annotated[
        Path | None,
        typer.Option(help="base model directory, for a checkpoint with adapters"),
    ] = None,
    also: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=DIR", help="serve another model beside it, to compare"),
    ] = None,
    average: Annotated[
        int, typer.Option(min=1, max=64, help="serve the mean of this many newest checkpoints")
    ] = 1,
    newest: Annotated[
        bool, typer.Option("--newest", help="the newest checkpoint, even if it is not the best")
    ] = False,
    threads: Annotated[int, typer.Option(min=1, max=1024, help="CPU threads")] = 1,
    requests: Annotated[
        int, typer.Option(min=1, max=1024, help="texts written at a time; more wait")
    ] = 16,
    engine: Annotated[
        Engine, typer.Option(help="auto: llama.cpp where it can run the model")
    ] = Engine.AUTO,
    quantize: Annotated[
        Precision | None, typer.Option(help="bits for each weight, with llama.cpp")
    ] = None,
    device: Device = "cpu",
) -> None:
    """Serve a node's best checkpoint over OpenAI's API.

    Verifies it first, as well as each better one that appears in the directory, even while a node
    trains there. The base URL for clients is http://ADDRESS/v1, the model is called shoal.

    --also serves others beside it: an older checkpoint, the untuned one, what shoal compress made.

    Example: shoal serve runs/mesh/node0
    """
    from shoal.node.storage.checkpoint_dirs import newest_checkpoint
    from shoal.node.verify.verify import trusted_mesh
    from shoal.training.process import limit_threads

    if quantize and engine is Engine.TORCH:
        raise UserError("--quantize needs llama.cpp; leave out --engine torch")
    key = read_key(api_key_file, listen)
    if grpc:
        read_key(api_key_file, grpc, "--grpc")
    mesh_id = trusted_mesh(trust) if trust is not None else None
    if newest_checkpoint(directory) == directory and average > 1:
        raise UserError(
            f"{directory} is one checkpoint; --average {average} needs a node's directory"
        )
    limit_threads(threads)
    # These load torch, which reads the limit on threads.
    from shoal.node.common.log import configure_logging
    from shoal.node.models import serve_kind
    from shoal.node.models.beside import open_beside, places
    from shoal.node.models.checkpoint_watcher import CheckpointWatcher, Watcher
    from shoal.node.models.llama_engine import CACHE_BYTES, EngineSettings
    from shoal.node.models.model_files import read_configuration
    from shoal.node.models.open_model import own_base
    from shoal.node.models.open_text import TextOpener
    from shoal.node.models.serve import Serving, run
    from shoal.training.device import pick_device
    from shoal.training.model_config import KIND

    configure_logging(level="info", output_format="auto", node="serve")
    place = pick_device(device or "cpu")
    if KIND in read_configuration(newest_checkpoint(directory)):
        if grpc or also or quantize or average > 1 or engine is Engine.LLAMA:
            raise UserError(
                "--grpc, --also, --quantize, --average and llama.cpp are for language models"
            )
        opens = partial(serve_kind.open_predictor, own_base(directory, base), place)
        watcher = Watcher(directory, trust=mesh_id, opener=opens, newest=newest)
        asyncio.run(
            serve_kind.run(watcher, watcher.first(), listen, key=key, requests_max=requests)
        )
        raise typer.Exit(OK)
    beside = places(also or [])
    llama = EngineSettings(
        precision=quantize or Precision.F32,
        texts=requests,
        threads=threads,
        cache_bytes=CACHE_BYTES // (1 + len(beside)),
    )
    with_llama = engine is Engine.LLAMA or (engine is Engine.AUTO and place.type == "cpu")
    node_base = own_base(directory, base)

    def opener(base: Path | None, *, required: bool) -> TextOpener:
        settings = llama if with_llama else None
        return TextOpener(base=base, device=place, engine=settings, engine_required=required)

    follower = CheckpointWatcher(
        directory,
        trust=mesh_id,
        open_text=opener(node_base, required=engine is Engine.LLAMA or quantize is not None),
        clock=time.time,
        average=average,
        newest=newest,
    )
    with progress_bar("verifying the checkpoint"):
        first = follower.first()
    others = {}
    for name, where in beside.items():
        opened_by = opener(own_base(where, None) or node_base, required=engine is Engine.LLAMA)
        with progress_bar(f"opening {name}"):
            others[name] = open_beside(where, opened_by, time.time)
    service = run(
        Serving(follower, first),
        listen,
        key=key,
        requests_max=requests,
        grpc=grpc,
        others=others,
    )
    asyncio.run(service)
    raise typer.Exit(OK)


def read_key(path: Path | None, listen: str, option: str = "--listen") -> str:
    """Return the API key: the first line of a file, "" for none.

    Raises UserError if it is too short, or missing although other machines can connect.
    """
    try:
        loopback = is_loopback(listen)
    except ValueError as error:
        raise UserError(f"{option}: {error}") from None
    if path is None:
        if not loopback:
            raise UserError(
                f"anyone who reaches {listen} could use the model; add --api-key-file FILE "
                "(one line, like that of `openssl rand -hex 32`), or listen on 127.0.0.1"
            )
        return ""
    try:
        with path.open("rb") as file:
            lines = file.read(KEY_BYTES_MAX).decode().splitlines()
    except ValueError:
        lines = []
    except OSError as error:
        raise UserError(f"--api-key-file {path}: {error.strerror}") from None
    key = lines[0].strip() if lines else ""
    if len(key) < KEY_CHARACTERS_MIN:
        raise UserError(
            f"--api-key-file {path}: the key in its first line needs at least {KEY_CHARACTERS_MIN} "
            "characters; create one with `openssl rand -hex 32`"
        )
    return key


def register(app: typer.Typer) -> None:
    """Add this command to the command line."""
    app.command()(serve)
