"""Carry out one order of a node, which is JSON in the first argument (jobs/kinds/flower/).

The answers are JSON lines on the standard output, of which the last is {"result": ...},
{"unsupported": TEXT} or {"error": TEXT}. Before it may come {"rounds": N}, and {"steps": ...}, to
which the node answers with a line that says whether it has charged them. The app's own output goes
to the standard error.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import traceback
from collections.abc import Mapping
from importlib.util import find_spec
from queue import SimpleQueue
from typing import Any

from shoal.client.flower.errors import Unsupported


class Node:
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


def _carry_out(order: Mapping[str, Any], node: Node) -> object:
    if find_spec("flwr") is None:
        raise ImportError(f"{sys.executable} has no flwr; name the app's environment with --python")
    from shoal.client.flower.app import App
    from shoal.client.flower.site_run import run_site
    from shoal.client.flower.trial import try_app

    app = App(**order["app"])
    if order["do"] == "run":
        return run_site(app, node, **order["job"])
    if order["do"] == "try":
        return try_app(app, **order["job"])
    app.check()
    return None


def main() -> None:
    """Answer the order."""
    node = Node()
    try:
        node.tell(result=_carry_out(json.loads(sys.argv[1]), node))
    except Unsupported as error:
        node.tell(unsupported=str(error))
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        node.tell(error=f"{type(error).__name__}: {error}")
