"""The training process, started before its configuration is known.

Importing torch and transformers takes seconds, on top of fetching a mesh and opening a node. The
command therefore imports torch once and forks, and the child loads what training needs while the
node starts. The fork comes first, while there is only one thread and neither gRPC nor CUDA is in
use, because they do not survive it.
"""

import json
import multiprocessing
import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NoReturn

from shoal.node.common.progress import progress_bar
from shoal.node.settings.node_settings import TrainSettings
from shoal.training.process import limit_threads, loading

END_S = 5.0


class TrainerChild:
    """The process, its two pipes, and the memory that it shares with the node."""

    def __init__(self, threads: int, *, has_model: bool = True) -> None:
        """Fork the training process.

        `threads` is needed this early because torch reads it once, on import. `has_model` says
        whether the process will build a model.
        """
        limit_threads(threads)
        # The progress display must not start a thread, because the process is forked below.
        with progress_bar("loading", still=True), loading():
            import torch  # noqa: F401 - for both of them

        # Unnamed, so nothing can be left behind; it gets its size when the model is known.
        self.memory = tempfile.TemporaryFile(  # noqa: SIM115
            prefix="shoal-", dir=_memory_directory()
        )
        commands, events = os.pipe(), os.pipe()
        self._process = multiprocessing.get_context("fork").Process(
            target=_become_trainer, args=(commands, events), name="trainer"
        )
        self._process.start()
        os.close(commands[0])
        os.close(events[1])
        self.commands: IO[bytes] = os.fdopen(commands[1], "wb", buffering=0)
        self.events: IO[bytes] = os.fdopen(events[0], "rb", buffering=0)
        if has_model:
            with suppress(BrokenPipeError):
                self.commands.write(command_line({"cmd": "prepare", "threads": threads}))

    def wait(self) -> None:
        """Block until the process exits after its input is closed; kill it after END_S seconds."""
        self._process.join(END_S)
        if self._process.is_alive():
            self._process.kill()
            self._process.join()

    def end(self) -> None:
        """End the process if it is still running (blocks)."""
        for pipe in (self.commands, self.events):
            with suppress(OSError):
                pipe.close()
        self.wait()
        self.memory.close()


def _become_trainer(commands: tuple[int, int], events: tuple[int, int]) -> NoReturn:
    """Run `python -m shoal.training.worker` in this process."""
    # Close the parent's ends, or the child would outlive its node.
    os.close(commands[1])
    os.close(events[0])
    os.dup2(commands[0], 0)
    os.dup2(events[1], 1)
    # Ctrl-C on a terminal signals the whole group, but the child should exit when its input closes.
    # It gets a process group rather than a session, because Linux shares the CPU between sessions
    # and applies nice values only within one.
    os.setpgid(0, 0)
    with suppress(OSError):
        Path("/proc/self/comm").write_text("shoal-trainer")
    from shoal.training.worker.__main__ import main

    main()


@contextmanager
def training_child(train: TrainSettings) -> Iterator[TrainerChild | None]:
    """Yield the training process for these settings, or None if the node does not train."""
    child = TrainerChild(train.threads, has_model=not train.program) if train.enabled else None
    try:
        yield child
    finally:
        if child is not None:
            child.end()


def command_line(command: Mapping[str, Any]) -> bytes:
    """Encode a command for the process."""
    return json.dumps(command).encode() + b"\n"


def _memory_directory() -> str | None:
    # Prefer a memory file system, so that pages never reach a disk.
    return "/dev/shm" if os.path.isdir("/dev/shm") and os.access("/dev/shm", os.W_OK) else None
