"""The lines between an app's process and its node, which process.py describes."""

from __future__ import annotations

import json
import os
import threading
from queue import SimpleQueue


class Parent:
    """The node that has started this process."""

    def __init__(self) -> None:
        self._output, self._input = os.fdopen(os.dup(1), "w", buffering=1), SimpleQueue[bytes]()
        os.dup2(2, 1)
        threading.Thread(target=self._listen, daemon=True).start()

    def tell(self, **message: object) -> None:
        """Send one line."""
        self._output.write(json.dumps(message) + "\n")

    def charge(self, steps: object) -> bool:
        """Return whether the job's privacy budget covers a report of client/opacus.py."""
        self.tell(steps=steps)
        return bool(json.loads(self._input.get()))

    def _listen(self) -> None:
        for line in os.fdopen(os.dup(0), "rb"):
            self._input.put(line)
        # A node that is killed must not leave its program behind.
        os._exit(1)
