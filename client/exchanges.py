"""Sums and replies that the programs of all of a job's sites exchange. Needs only NumPy.

The program stores its request as exchanges/N.request in the job's directory, and tells its node.
The node replaces that file with N.result (jobs/exchanges/host.py). Each exchange has a key. A
program that starts again gets the stored result for a key that it has used, so that nothing is sent
or counted twice.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from shoal.client.array_files import Arrays, read_arrays, read_header, write_arrays
from shoal.client.ipc import Channel, socket_path

FOLDER, SUM, GATHER = "exchanges", "sum", "gather"
# What a program without a mesh leaves as its result.
FINAL = f"{FOLDER}/final"
# The most that one site may send in one exchange.
BYTES_MAX = 512 << 20
RETRY_S = 0.2


class OutOfStep(ValueError):
    """The sites have asked for different exchanges, so none has taken place."""


def request_path(folder: Path, number: int) -> Path:
    """Return the file with this site's part of an exchange."""
    return folder / f"{number}.request"


def result_path(folder: Path, number: int) -> Path:
    """Return the file with the result of an exchange."""
    return folder / f"{number}.result"


class Exchanges:
    """One program's side of the exchanges in a job's directory."""

    def __init__(self, directory: str | Path) -> None:
        self._folder = Path(directory) / FOLDER
        self._channel: Channel | None = None
        self._numbers: dict[str, int] = {}
        self._last = 0
        for number in count(1):
            if (header := self._stored_header(number)) is None:
                break
            self._last = number
            if "error" not in header:
                self._numbers[header["key"]] = number

    def _stored_header(self, number: int) -> Any:
        # The node stores the result before it deletes the request, so this order misses neither.
        for path in (request_path(self._folder, number), result_path(self._folder, number)):
            with suppress(FileNotFoundError):
                return read_header(path)
        return None

    def has_begun(self, key: str) -> bool:
        """Whether this site's part for a key is fixed, so that any other would be ignored."""
        return key in self._numbers

    def sum(self, key: str, values: Mapping[str, ArrayLike]) -> dict[str, NDArray[Any]]:
        """Return the sum of each array over all sites; raises ValueError."""
        arrays = {str(name): np.asarray(each) for name, each in values.items()}
        for name, each in arrays.items():
            if each.dtype.kind not in "biuf":
                raise ValueError(f"{name} has the type {each.dtype}, whose values cannot be added")
        return self._exchange(key, SUM, arrays)

    def gather(self, key: str, data: bytes) -> dict[str, bytes]:
        """Return each site's data by its name, in the order of the names; raises ValueError."""
        replies = self._exchange(key, GATHER, {"data": np.frombuffer(data, np.uint8)})
        return {name: each.tobytes() for name, each in replies.items()}

    def close(self) -> None:
        """Disconnect from the node."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _exchange(self, key: str, kind: str, arrays: Arrays) -> dict[str, NDArray[Any]]:
        if key not in self._numbers:
            if (size := sum(each.nbytes for each in arrays.values())) > BYTES_MAX:
                raise ValueError(
                    f"this site would send {size / 2**20:.0f} MiB in one exchange, but the limit "
                    f"is {BYTES_MAX >> 20} MiB"
                )
            number = self._last + 1
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_arrays(request_path(self._folder, number), {"key": key, "kind": kind}, arrays)
            self._numbers[key] = self._last = number
        path = result_path(self._folder, self._numbers[key])
        while not path.exists():
            self._ask_node(self._numbers[key])
        header, result = read_arrays(path)
        if "error" in header:
            del self._numbers[key]
            raise OutOfStep(header["error"])
        return result

    def _ask_node(self, number: int) -> None:
        """Return when the node has completed an exchange, or after a pause if it is not running."""
        if self._channel is None:
            self._channel = Channel(socket.socket(socket.AF_UNIX))
            with suppress(OSError), socket_path(self._folder) as path:
                self._channel.socket.connect(path)
        self._channel.send("exchange", number=number)
        if self._channel.receive() is None:
            self.close()
            time.sleep(RETRY_S)
