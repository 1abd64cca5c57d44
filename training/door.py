"""Where a program of this machine's user takes part in a member's training: a socket in the node's
directory.

The member gives weights to the program, and takes back what it has made of them. Words are JSON
lines; the weights are float32 values in a file that both map, whose descriptor the program gets
first. The program speaks only when it was spoken to, so the file has one user at any time:

| the member says | the program answers |
|---|---|
| `hello`: `tensors` (their names and shapes, in the order of the file) | |
| `train`: `steps` | `trained`: `steps`, `examples`, `loss`, `metrics`; weights in the file |
| `refused`: `why` these weights were not taken; then `train` again | |
| `measure` | `measured`: `values` by name, {} if it measures nothing |
| `done`: all has been learned for now; what the mesh has by then is in the file | |

own_program.py is the other end.
"""

import json
import mmap
import os
import select
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

SOCKET = "program.sock"
LINE_BYTES_MAX = 1 << 20
# How often to look up from waiting for a program.
LOOK_S = 0.2
Tensors = Sequence[tuple[str, Sequence[int]]]


def reachable(directory: Path) -> tuple[str, int]:
    """Return a name for the socket in a directory, and a descriptor to close after its use.

    Sockets have short names, and directories may have long ones."""
    place = str(directory / SOCKET)
    if sys.platform != "linux":
        return place, os.open(os.devnull, os.O_RDONLY)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    return f"/proc/self/fd/{descriptor}/{SOCKET}", descriptor


class Door:
    """The member's end. One program at a time is let in, by a thread of its own."""

    def __init__(self, directory: Path, tensors: Tensors, values: int) -> None:
        """values: float32 numbers in all tensors. Takes the place of a socket that is there."""
        self._greeting = {"word": "hello", "tensors": [[name, list(s)] for name, s in tensors]}
        shared = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        self._file = tempfile.TemporaryFile(prefix="shoal-", dir=shared)  # noqa: SIM115
        self._file.truncate(4 * values)
        self.weights = mmap.mmap(self._file.fileno(), 4 * values)
        self._listener = _listening(directory)
        self._changed = threading.Condition()
        self._program: Words | None = None
        self._rests = False
        threading.Thread(target=self._let_in, name="door", daemon=True).start()

    @property
    def is_open(self) -> bool:
        """Whether a program is there and waits for words. After `done` it does not, and has the
        file for itself."""
        return self._program is not None and not self._rests

    def wait(self) -> None:
        """Wait a moment for a program."""
        with self._changed:
            self._changed.wait_for(lambda: self._program is not None, LOOK_S)

    def ask(
        self,
        word: str,
        then: Callable[[], object] = lambda: None,
        meanwhile: Callable[[], None] = lambda: None,
        **values: Any,
    ) -> dict[str, Any] | None:
        """Say something and wait for the answer; None if nobody is there any more.

        then: is called once it has been said; meanwhile: again and again after that."""
        program = self._program
        if program is None:
            return None
        answer = None
        with suppress(OSError):
            program.say({"word": word, **values})
            then()
            while program.is_silent_for(LOOK_S):
                meanwhile()
            answer = program.hear()
        if answer is None:
            self._forget(program)
        return answer

    def refuse(self, why: str) -> None:
        """Say that what came was not taken."""
        with suppress(OSError):
            if self._program is not None:
                self._program.say({"word": "refused", "why": why})

    def rest(self, rests: bool = True) -> None:
        """Say whether all has been learned for now, also to who comes later."""
        with self._changed:
            self._rests = rests
            if rests and self._program is not None:
                with suppress(OSError):
                    self._program.say({"word": "done"})

    def close(self) -> None:
        """Let nobody in any more."""
        with suppress(OSError):
            # Else the thread would wait for ever.
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._forget(self._program)
        self._file.close()

    def _let_in(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            found = Words(connection)
            with self._changed:
                while self._program is not None and not self._program.is_over():
                    self._changed.wait(LOOK_S)
                self._forget(self._program)
                try:
                    found.say_with_file(self._greeting, self._file.fileno())
                    if self._rests:
                        found.say({"word": "done"})
                except (OSError, ValueError):
                    # It has left again, or this door is closed.
                    found.close()
                    continue
                self._program = found
                self._changed.notify_all()

    def _forget(self, program: "Words | None") -> None:
        """Forget a program that has ended. The next one may be here already."""
        with self._changed:
            if program is not None:
                program.close()
            if self._program is program:
                self._program = None
            self._changed.notify_all()


def _listening(directory: Path) -> socket.socket:
    """A socket in a directory, for the user of this process alone."""
    listener = socket.socket(socket.AF_UNIX)
    name, descriptor = reachable(directory)
    before = os.umask(0o177)
    try:
        with suppress(FileNotFoundError):
            os.unlink(name)
        listener.bind(name)
        listener.listen()
    finally:
        os.umask(before)
        os.close(descriptor)
    return listener


class Words:
    """JSON lines on a socket."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._heard = b""

    def say(self, words: Mapping[str, Any]) -> None:
        """Raises OSError if nobody listens any more."""
        self._socket.sendall(_line(words))

    def say_with_file(self, words: Mapping[str, Any], descriptor: int) -> None:
        """Say the first words, and give a file with them; raises as `say`."""
        line = _line(words)
        sent = socket.send_fds(self._socket, [line], [descriptor])
        self._socket.sendall(line[sent:])

    def hear_with_file(self) -> tuple[dict[str, Any] | None, int]:
        """Wait for the first words, and for the descriptor of a file."""
        self._heard, descriptors, _, _ = socket.recv_fds(self._socket, LINE_BYTES_MAX, 1)
        words = self.hear()
        return words, descriptors[0] if descriptors else -1

    def hear(self) -> dict[str, Any] | None:
        """Wait for words; None if the other end is gone."""
        while b"\n" not in self._heard:
            try:
                more = self._socket.recv(1 << 16)
            except OSError:
                return None
            if not more or len(self._heard) > LINE_BYTES_MAX:
                return None
            self._heard += more
        line, _, self._heard = self._heard.partition(b"\n")
        try:
            words = json.loads(line)
        except ValueError:
            return None
        return words if isinstance(words, dict) else None

    def is_silent_for(self, seconds: float) -> bool:
        """Wait so long at most; returns whether the other end is there and has said nothing."""
        try:
            return not self._heard and not select.select([self._socket], [], [], seconds)[0]
        except ValueError:
            # Closed by another thread, for the next program.
            return False

    def has_more(self) -> bool:
        """Whether there is something to hear now."""
        return b"\n" in self._heard or bool(self._next())

    def is_over(self) -> bool:
        """Whether the other end is gone, and all it said was heard."""
        return not self._heard and self._next() == b""

    def _next(self) -> bytes | None:
        """A part of what comes next, without taking it: b"" at the end, None for nothing yet."""
        try:
            return self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        except OSError:
            return b""

    def close(self) -> None:
        """End the conversation."""
        self._socket.close()


def _line(words: Mapping[str, Any]) -> bytes:
    return json.dumps(words).encode() + b"\n"
