"""`shoal chat`: talk with the model on a terminal, or through a pipe."""

import asyncio
import secrets
import sys
import time
from contextlib import aclosing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.node.commands.help import has_torch
from shoal.node.common.errors import UserError
from shoal.node.common.progress import progress_bar

if TYPE_CHECKING:
    from shoal.node.models.chat import Conversation
    from shoal.node.models.checkpoint_watcher import Open

NEW, QUIT = "/new", "/quit"


def chat(
    directory: Annotated[Path, typer.Argument(help="a node's directory, or a checkpoint")] = Path(),
    base: Annotated[
        Path | None,
        typer.Option(help="base model directory, for a checkpoint with adapters"),
    ] = None,
    temperature: Annotated[
        float | None,
        typer.Option(min=0.0, max=2.0, help="0: the likeliest answer; default: the model's own"),
    ] = None,
    threads: Annotated[
        int | None, typer.Option(min=1, max=1024, help="CPU threads; default: one for each core")
    ] = None,
) -> None:
    """Talk with the model that a mesh has trained.

    It remembers the conversation. /new begins another one, Ctrl-C ends an answer, and /quit or
    Ctrl-D ends it all. Each line of a pipe is a question.

    Example: shoal chat runs/mesh/node0
    """
    from shoal.node.membership.training_threads import usable_cores
    from shoal.training.process import limit_threads

    threads = threads or usable_cores()
    limit_threads(threads)
    with progress_bar("opening the model"):
        from shoal.node.common.log import configure_logging
        from shoal.node.common.threads import OneThread
        from shoal.node.models.chat import Conversation
        from shoal.node.models.checkpoint_watcher import CheckpointWatcher
        from shoal.serving.scheduler import Scheduler, ServerContext

        configure_logging(level="warning", output_format="auto", node="chat")
        opener = _opener(directory, base, threads)
        served = CheckpointWatcher(directory, trust=None, open_text=opener, clock=time.time).look()
    assert served is not None, "the first one is newer than none"
    thread = OneThread("generation")
    scheduler = Scheduler(
        ServerContext(
            current=lambda: served,
            run=thread.run,
            clock=time.time,
            chance=lambda: secrets.randbits(63),
        )
    )
    drawing = served.model.settings.of_talks
    if temperature is not None:
        drawing = {"temperature": temperature}
    if sys.stdin.isatty():
        about = f"checkpoint {served.origin.height} of mesh {served.origin.mesh[:12]}"
        print(f"{about}; {NEW} begins again, {QUIT} ends", file=sys.stderr)
    try:
        _talk(Conversation(scheduler, drawing))
    finally:
        if served.engine is not None:
            served.engine.retire()
        thread.close()


def _opener(directory: Path, base: Path | None, threads: int) -> "Open":
    """As `shoal serve` opens a checkpoint, or `shoal follow` where there is no torch."""
    from shoal.node.models.llama_engine import EngineSettings

    engine = EngineSettings(threads=threads)
    if not has_torch():
        from shoal.node.models.open_files import FileOpener

        return FileOpener(base=base, engine=engine)
    import torch

    from shoal.node.models.open_model import own_base
    from shoal.node.models.open_text import TextOpener

    return TextOpener(base=own_base(directory, base), device=torch.device("cpu"), engine=engine)


def _talk(conversation: "Conversation") -> None:
    from shoal.serving.errors import RequestError

    is_terminal = sys.stdin.isatty()
    if is_terminal:
        # Lets `input` edit a line, and remember earlier ones.
        with suppress(ImportError):
            import readline  # noqa: F401
    with asyncio.Runner() as runner:
        while True:
            try:
                question = input("> " if is_terminal else "").strip()
                if question == QUIT:
                    return
                if question == NEW:
                    conversation.messages = []
                elif question:
                    runner.run(_answer(conversation, question))
            except EOFError:
                return
            except KeyboardInterrupt:
                if not is_terminal:
                    raise
                print()
            except RequestError as error:
                if not is_terminal:
                    raise UserError(str(error)) from None
                print(error, file=sys.stderr)


async def _answer(conversation: "Conversation", question: str) -> None:
    async with aclosing(conversation.ask(question)) as pieces:
        async for piece in pieces:
            print(piece, end="", flush=True)
    print(flush=True)


def register(app: typer.Typer) -> None:
    """Add this command to the command line."""
    app.command()(chat)
