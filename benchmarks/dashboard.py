"""CPU cost of the dashboard for a node, with three viewers and with none.

    python -m benchmarks.dashboard [--seconds 30]

Four nodes train a tiny model until they have a history and then idle, so that training does not
hide the cost. The viewers read the page's event stream as browsers do.
"""

import argparse
import json
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil

from tests.support.mesh import create_small_mesh
from tests.support.processes import command

VIEWERS, ROUNDS = 3, 64
SETTLE_S = 10


def shares(pids: Sequence[int], seconds: float) -> list[float]:
    """Percent of a core that each process takes for a while, once it has settled."""
    time.sleep(SETTLE_S)
    processes = [*map(psutil.Process, pids)]
    for each in processes:
        each.cpu_percent()
    time.sleep(seconds)
    return [each.cpu_percent() for each in processes]


def view(page: str) -> int:
    """Read events until the server stops; returns their number."""
    with urllib.request.urlopen(page.replace("?", "events?")) as stream:
        return sum(line.startswith(b"data:") for line in stream)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=30)
    seconds = parser.parse_args().seconds
    with (
        tempfile.TemporaryDirectory() as place,
        ThreadPoolExecutor() as viewers,
        ExitStack() as stack,
    ):

        def start(log: Path, *words: str | Path) -> int:
            file = stack.enter_context(log.open("w"))
            process = stack.enter_context(
                subprocess.Popen(command(*words), stdout=file, stderr=file)
            )
            stack.callback(process.terminate)
            return process.pid

        nodes = create_small_mesh(Path(place) / "mesh", local_steps=20, rounds_per_checkpoint=1)
        pids = [
            start(each / "log", "run", each, "--set", f"train.max_rounds={ROUNDS}")
            for each in nodes
        ]
        while not all("training.finished" in (each / "log").read_text() for each in nodes):
            time.sleep(1)
        without = shares(pids, seconds)
        pids.append(
            start(log_path := Path(place) / "log", "dashboard", nodes[0], "--listen", "127.0.0.1:0")
        )
        while not log_path.read_text():
            time.sleep(1)
        views = [viewers.submit(view, log_path.read_text().split()[1]) for _ in range(VIEWERS)]
        *watched, own = shares(pids, seconds)
    found = {"nodes_without": without, "nodes_with": watched, "dashboard": own}
    print(
        json.dumps({"benchmark": "dashboard", **found, "events": [each.result() for each in views]})
    )


if __name__ == "__main__":
    main()
