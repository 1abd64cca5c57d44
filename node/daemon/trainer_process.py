"""The training process, started before its configuration is known.

Importing torch and transformers takes seconds, on top of fetching a mesh and opening a node. The
command therefore imports torch once and forks, and the child loads what training needs while the
node starts. The fork comes first, while there is only one thread and neither gRPC nor CUDA is in
use, because they do not survive it. The system libraries of macOS are not safe to fork at all, so
there the child is a new interpreter.
"""

import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import IO, Any, NoReturn

from shoal.node.common.progress import progress_bar
from shoal.node.settings.node_settings import TrainSettings
from shoal.training.process import limit_threads, loading

END_S = 5.0
FORKS = sys.platform == "linux"
# With -P, files in the current directory cannot hide installed modules.
WORKER = (sys.executable, "-P", "-m", "shoal.training.worker")


class TrainerChild:
    """The process, its two pipes, and the memory that it shares with the node."""

    def __init__(self, threads: int, *, has_model: bool = True) -> None:
        """Start the training process.

        `threads` is needed this early because torch reads it once, on import. `has_model` says
        whether the process will build a model.
        """
        limit_threads(threads)
        if FORKS:
            # The progress display must not start a thread, because the process is forked below.
            with progress_bar("loading", still=True), loading():
                import torch  # noqa: F401 - for both of them

        # Unnamed, so nothing can be left behind; it gets its size when the model is known.
        self.memory = tempfile.TemporaryFile(  # noqa: SIM115
            prefix="shoal-", dir=_memory_directory()
        )
        commands, events = os.pipe(), os.pipe()
        self._process = (
            _forked(commands, events)
            if FORKS
            else _Spawned(commands[0], events[1], self.memory.fileno())
        )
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
        # This does nothing if it has exited.
        self._process.kill()
        self._process.join()

    def end(self) -> None:
        """End the process if it is still running (blocks)."""
        for pipe in (self.commands, self.events):
            with suppress(OSError):
                pipe.close()
        self.wait()
        self.memory.close()


class _Spawned(subprocess.Popen[bytes]):
    """The training process as a new interpreter, in its own process group like a forked one."""

    def __init__(self, stdin: int, stdout: int, memory: int) -> None:
        super().__init__(WORKER, stdin=stdin, stdout=stdout, pass_fds=[memory], process_group=0)

    def join(self, timeout: float | None = None) -> None:
        """Wait like `multiprocessing.Process.join`."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(timeout)


def _forked(commands: tuple[int, int], events: tuple[int, int]) -> BaseProcess:
    process = multiprocessing.get_context("fork").Process(
        target=_become_trainer, args=(commands, events), name="trainer"
    )
    process.start()
    return process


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
