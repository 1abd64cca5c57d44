"""The training process, started before its configuration is known.

Only this process needs torch and transformers. They take seconds to load, while the node starts.
The fork comes first, while there is only one thread and gRPC is not in use, because it does not
survive a fork. The system libraries of macOS are not safe to fork at all, so there the child is a
new interpreter.
"""

import json
import multiprocessing
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NoReturn, Self

from shoal.node.settings.node_settings import TrainSettings
from shoal.training.errors import TrainingError
from shoal.training.process import limit_threads
from shoal.training.workloads import Suggestion

END_S = 5.0
LINE_BYTES_MAX = 1 << 20
FORKS = sys.platform == "linux"
# With -P, files in the current directory cannot hide installed modules.
WORKER = (sys.executable, "-P", "-m", "shoal.training.worker")


class Trainer(ABC):
    """Whatever runs a node's rounds, with its two channels and the memory that both share."""

    def __init__(self) -> None:
        # Unnamed, so nothing can be left behind; it gets its size when the model is known.
        self.memory = tempfile.TemporaryFile(  # noqa: SIM115
            prefix="shoal-", dir=_memory_directory()
        )
        # Not pipes: uvloop closes a pipe's descriptor twice, and another thread may have opened a
        # file with that number in between.
        self.commands, commands = socket.socketpair()
        self.events, events = socket.socketpair()
        self._start(commands.detach(), events.detach())

    @abstractmethod
    def _start(self, commands: int, events: int) -> None:
        """Start, and take over the descriptors of the channels' other ends."""

    @abstractmethod
    def wait(self) -> None:
        """Block until it ends after its input is closed, for at most END_S seconds."""

    def close(self) -> None:
        """End it if it is still running (blocks)."""
        self.commands.close()
        self.events.close()
        self.wait()
        self.memory.close()


class ProgramThread(Trainer):
    """Runs the rounds of a user program, which need too little to justify a process."""

    def __init__(self, serve: Callable[[int, int], None]) -> None:
        """`serve` is called on the thread with its ends of the channels."""
        self._serve = serve
        super().__init__()

    def _start(self, commands: int, events: int) -> None:
        self._thread = threading.Thread(
            target=self._serve, args=(commands, events), name="program", daemon=True
        )
        self._thread.start()

    def wait(self) -> None:
        self._thread.join(END_S)


class TrainerChild(Trainer):
    """The training process. It loads nothing until `prepare_for` or `suggest` is called."""

    def __init__(self, threads: int) -> None:
        """`threads` is needed this early because libraries read it once, on import."""
        limit_threads(threads)
        self._threads, self._is_prepared = threads, False
        super().__init__()

    def _start(self, commands: int, events: int) -> None:
        self._process = (
            _forked(commands, events, (self.commands, self.events))
            if FORKS
            else _Spawned(commands, events, self.memory.fileno())
        )
        os.close(commands)
        os.close(events)

    def prepare_for(self, train: TrainSettings) -> Self | None:
        """Start loading the libraries, or end the process and return None if it is not needed."""
        if not has_model(train):
            self.close()
            return None
        self._prepare()
        return self

    def _prepare(self) -> None:
        if not self._is_prepared:
            self._is_prepared = True
            self._send({"cmd": "prepare", "threads": self._threads})

    def suggest(
        self, request: Mapping[str, Any], progress: Callable[[int, int], None]
    ) -> Suggestion:
        """Run `workloads.suggest` in the process (blocks). Raises TrainingError, and it ends."""
        self._prepare()
        self._send({"cmd": "suggest", "request": request})
        with self.events.makefile("rb", buffering=0) as events:
            while line := events.readline(LINE_BYTES_MAX):
                event = json.loads(line)
                match event.pop("event"):
                    case "reading":
                        progress(event["done"], event["of"])
                    case "suggested":
                        return Suggestion(**event)
                    case _:
                        raise TrainingError(event["message"])
        raise TrainingError("the training process ended unexpectedly")

    def _send(self, command: Mapping[str, Any]) -> None:
        with suppress(ConnectionError):
            self.commands.sendall(command_line(command))

    def wait(self) -> None:
        if self._is_prepared:
            self._process.join(END_S)
        # This does nothing if it has exited.
        self._process.kill()
        self._process.join()


class _Spawned(subprocess.Popen[bytes]):
    """The training process as a new interpreter, in its own process group like a forked one."""

    def __init__(self, stdin: int, stdout: int, memory: int) -> None:
        super().__init__(WORKER, stdin=stdin, stdout=stdout, pass_fds=[memory], process_group=0)

    def join(self, timeout: float | None = None) -> None:
        """Wait like `multiprocessing.Process.join`."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(timeout)


def _forked(commands: int, events: int, parent_ends: Sequence[socket.socket]) -> BaseProcess:
    process = multiprocessing.get_context("fork").Process(
        target=_become_trainer, args=(commands, events, parent_ends), name="trainer"
    )
    process.start()
    return process


def _become_trainer(commands: int, events: int, parent_ends: Sequence[socket.socket]) -> NoReturn:
    """Run `python -m shoal.training.worker` in this process."""
    # Close the parent's ends, or the child would outlive its node.
    for each in parent_ends:
        each.close()
    os.dup2(commands, 0)
    os.dup2(events, 1)
    # Ctrl-C on a terminal signals the whole group, but the child should exit when its input closes.
    # It gets a process group rather than a session, because Linux shares the CPU between sessions
    # and applies nice values only within one.
    os.setpgid(0, 0)
    with suppress(OSError):
        Path("/proc/self/comm").write_text("shoal-trainer")
    # Import nothing before the first command, because a joining node may not need this process.
    select.select([0], [], [])
    from shoal.training.worker.__main__ import main

    main()


def has_model(train: TrainSettings) -> bool:
    """Return whether a node with these settings needs a training process."""
    return train.enabled and not train.program


@contextmanager
def training_child(
    train: TrainSettings, start: Callable[[int], TrainerChild] = TrainerChild
) -> Iterator[TrainerChild | None]:
    """Yield the training process for these settings, or None if the node needs none."""
    if not has_model(train):
        # For NumPy, and for a training command.
        limit_threads(train.threads)
        yield None
        return
    with closing(start(train.threads)) as child:
        yield child.prepare_for(train)


def command_line(command: Mapping[str, Any]) -> bytes:
    """Encode a command for the process."""
    return json.dumps(command).encode() + b"\n"


def _memory_directory() -> str | None:
    # Prefer a memory file system, so that pages never reach a disk.
    return "/dev/shm" if os.path.isdir("/dev/shm") and os.access("/dev/shm", os.W_OK) else None
