"""Progress of a command: one line on stderr that disappears at the end.

Slow functions call `report_progress` wherever they run; interactive commands display the reports
with `progress_bar`. Without a terminal on stderr nothing is written, to keep logs clean.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

# What is being done, how much of it is done, and out of how much (0: unknown).
ProgressCallback = Callable[[str, int, int], None]


def _ignore(what: str, done: int, of: int) -> None:
    """Ignore the progress."""


_listener: ContextVar[ProgressCallback] = ContextVar("progress", default=_ignore)


def report_progress(what: str, done: int = 0, of: int = 0) -> None:
    """Report progress; works from any thread started with asyncio.to_thread."""
    _listener.get()(what, done, of)


@contextmanager
def progress_listener(listener: ProgressCallback) -> Iterator[None]:
    """Pass progress reported inside the block to `listener`, which must return quickly."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


@contextmanager
def progress_bar(what: str) -> Iterator[None]:
    """Display progress reported inside the block, starting with `what`, if stderr is a terminal."""
    # Imported here: every command imports this module, but few display progress.
    from rich.console import Console

    console = Console(stderr=True)
    if not console.is_terminal:
        yield
        return
    from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.fields[share]}"),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True, refresh_per_second=4) as progress:
        task = progress.add_task(what, total=None, share="")

        def show(what: str, done: int, of: int) -> None:
            progress.update(
                task,
                description=what,
                completed=done,
                total=of or None,
                share=f"{done} of {of}" if of else "",
            )

        with progress_listener(show):
            yield
