"""The Unix socket in a node's directory through which a user program trains for that node.

The node hands weights to the program and takes the trained weights back. Messages are JSON lines.
The weights are float32 values in a file that both sides map, whose descriptor is sent with the
first message. The program only ever replies, so one side uses the file at a time:

| the node sends | the program replies |
|---|---|
| `hello`: `tensors` (names and shapes in file order), `frozen` (how many at the end) | |
| `train`: `steps` | `trained`: `steps`, `examples`, `loss`, `metrics`; weights in the file |
| `refused`: `why` the weights were rejected; followed by `train` | |
| `measure` | `measured`: `values` by name, or {} if it does not evaluate |
| `done`: the run has reached its end for now; the mesh's weights are in the file | |

own_program.py implements the program's side.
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
# The polling interval while waiting for a program.
LOOK_S = 0.2
Tensors = Sequence[tuple[str, Sequence[int]]]


def reachable(directory: Path) -> tuple[str, int]:
    """Return a path for a directory's socket, and a descriptor to close after using the path.

    Socket paths are limited in length, and the directory's path may be longer.
    """
    place = str(directory / SOCKET)
    if sys.platform != "linux":
        return place, os.open(os.devnull, os.O_RDONLY)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    return f"/proc/self/fd/{descriptor}/{SOCKET}", descriptor


class Door:
    """The node's side of the socket. A background thread accepts one program at a time."""

    def __init__(self, directory: Path, tensors: Tensors, values: int, frozen: int = 0) -> None:
        """`values` is the total number of float32 weights. Replaces an existing socket."""
        shapes = [[name, list(shape)] for name, shape in tensors]
        self._greeting = {"word": "hello", "tensors": shapes, "frozen": frozen}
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
        """Whether a program is connected and waiting for a message.

        After `done` it is not waiting, and has exclusive use of the file.
        """
        return self._program is not None and not self._rests

    def wait(self) -> None:
        """Wait briefly for a program to connect."""
        with self._changed:
            self._changed.wait_for(lambda: self._program is not None, LOOK_S)

    def ask(
        self,
        word: str,
        then: Callable[[], object] = lambda: None,
        meanwhile: Callable[[], None] = lambda: None,
        **values: Any,
    ) -> dict[str, Any] | None:
        """Send a message and return the reply, or None if the program has disconnected.

        `then` is called once after sending, and `meanwhile` repeatedly while waiting.
        """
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
        """Tell the program that its weights were rejected."""
        with suppress(OSError):
            if self._program is not None:
                self._program.say({"word": "refused", "why": why})

    def rest(self, rests: bool = True) -> None:
        """Set whether the run is at its end, and tell the current and any later program."""
        with self._changed:
            self._rests = rests
            if rests and self._program is not None:
                with suppress(OSError):
                    self._program.say({"word": "done"})

    def close(self) -> None:
        """Stop accepting programs."""
        with suppress(OSError):
            # Otherwise the accepting thread would block forever.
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
                    # The program has already disconnected, or this socket is closed.
                    found.close()
                    continue
                self._program = found
                self._changed.notify_all()

    def _forget(self, program: "Words | None") -> None:
        """Drop a program that has disconnected. The next one may already be connected."""
        with self._changed:
            if program is not None:
                program.close()
            if self._program is program:
                self._program = None
            self._changed.notify_all()


def _listening(directory: Path) -> socket.socket:
    """Listen on a socket in a directory that only this process's user can access."""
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
        """Send a message; raises OSError if the other side has disconnected."""
        self._socket.sendall(_line(words))

    def say_with_file(self, words: Mapping[str, Any], descriptor: int) -> None:
        """Send the first message together with a file descriptor; raises like `say`."""
        line = _line(words)
        sent = socket.send_fds(self._socket, [line], [descriptor])
        self._socket.sendall(line[sent:])

    def hear_with_file(self) -> tuple[dict[str, Any] | None, int]:
        """Receive the first message and its file descriptor."""
        self._heard, descriptors, _, _ = socket.recv_fds(self._socket, LINE_BYTES_MAX, 1)
        words = self.hear()
        return words, descriptors[0] if descriptors else -1

    def hear(self) -> dict[str, Any] | None:
        """Wait for a message; returns None if the other side has disconnected."""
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
        """Wait up to `seconds`; returns whether the peer is still connected and sent nothing."""
        try:
            return not self._heard and not select.select([self._socket], [], [], seconds)[0]
        except ValueError:
            # Another thread closed it to accept the next program.
            return False

    def has_more(self) -> bool:
        """Return whether data is ready to be read."""
        return b"\n" in self._heard or bool(self._next())

    def is_over(self) -> bool:
        """Return whether the other side has disconnected and all its messages were read."""
        return not self._heard and self._next() == b""

    def _next(self) -> bytes | None:
        """Peek at the next byte: b"" at the end of the stream, None if nothing has arrived."""
        try:
            return self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        except OSError:
            return b""

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def _line(words: Mapping[str, Any]) -> bytes:
    return json.dumps(words).encode() + b"\n"
