"""The wall time and bytes of a FedAvg round in Shoal and in Flower. Prints JSON lines.

    python -m benchmarks.round_time [--members 4] [--parameters 1000000] [--work epoch none]
        [--systems shoal flower superlink] [--rounds 10] [--repeats 3] [--data FOLDER]

Every node, server and client is a process of its own, and all clients run rounds/work.py. `epoch`
is one epoch of an MLP on hashed words of a member's share of Banking77. `none` shows the overhead
alone. `flower` is `start_server` and `start_client`, which are deprecated but faster than
`superlink`, the recommended deployment. rivals/install.sh installs them. Flower runs without TLS
and stores nothing, whereas Shoal signs, encrypts and stores as usual.

The systems take turns. A run's time is the mean over its rounds after the first two, and a line has
the median of the runs. Bytes are those of all packets on the loopback interface, which for
`superlink` includes the traffic between each SuperNode and its client process. Transfers overlap
the start of a round, so a run of few rounds gives only a rough count. Memory is the
highest sample of a Shoal daemon or of Flower's server, without what it shares with a program.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil

import shoal
from benchmarks.federated.datasets import banking77
from benchmarks.federated.machine import cpu_name
from benchmarks.federated.processes import ROOT, SHOAL
from benchmarks.federated.sources import fetch
from benchmarks.network import enter
from benchmarks.rounds.work import FEATURES, initial_weights
from benchmarks.systems import FLOWER_PORT, FLOWER_READY, MESH_PORT, RIVALS

FLOWER = RIVALS / "flower" / "bin"
HOST = "127.0.0.1"
WARM_UP = 2
POLL_S, LONGEST_S, LOG_SHOWN = 0.1, 900.0, 2000


class Run:
    """The processes of one run, with their logs in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, name: str, *command: object) -> int:
        """Start a single-threaded process, and return its id."""
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)]),
            "OMP_NUM_THREADS": "1",
            "FLWR_HOME": str(self.directory),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            # Flower's programs start each other by name.
            "PATH": f"{FLOWER}{os.pathsep}{os.environ['PATH']}",
        }
        with (self.directory / f"{name}.log").open("wb") as log:
            words = [*map(str, command)]
            self.processes.append(subprocess.Popen(words, stdout=log, stderr=log, env=environment))
        return self.processes[-1].pid

    def wait(self, is_done: Callable[[], object]) -> None:
        """Poll until `is_done`; ends the benchmark if a process fails or time runs out."""
        deadline = time.monotonic() + LONGEST_S
        while not is_done():
            if any(each.poll() for each in self.processes) or time.monotonic() > deadline:
                logs = sorted(self.directory.glob("*.log"))
                sys.exit("\n".join(f"{it.name}: {it.read_text()[-LOG_SHOWN:]}" for it in logs))
            time.sleep(POLL_S)

    def stop(self) -> None:
        """Kill the processes and their descendants."""
        for each in self.processes:
            if each.poll() is None:
                for child in psutil.Process(each.pid).children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        child.kill()
                each.kill()
            each.wait()


@contextmanager
def new_run() -> Iterator[Run]:
    """Yield a run in a temporary directory, and stop it afterwards."""
    with tempfile.TemporaryDirectory(prefix="shoal-benchmark-") as scratch:
        run = Run(Path(scratch))
        try:
            yield run
        finally:
            run.stop()


def start_shoal(run: Run, members: int, parameters: int, rounds: int) -> list[int]:
    """Start the nodes and programs; returns the ids of the processes that aggregate."""
    weights = initial_weights(parameters)
    nodes = shoal.create_mesh(
        run.directory / "mesh", weights, nodes=members, host=HOST, port=MESH_PORT, rounds=rounds
    )
    daemons = [run.start(node.name, *SHOAL, "run", node) for node in nodes]
    program = (sys.executable, "-m", "benchmarks.rounds.with_shoal", run.directory)
    for index in range(members):
        run.start(f"program{index}", *program, index)
    return daemons


def start_flower(run: Run, members: int, parameters: int, rounds: int) -> list[int]:
    """The same for Flower's server and clients."""
    program = (FLOWER / "python", "-m", "benchmarks.rounds.with_flower", run.directory)
    server = run.start("server", *program, members)
    run.wait(lambda: "gRPC server running" in (run.directory / "server.log").read_text())
    for index in range(members):
        run.start(f"client{index}", *program, index)
    return [server]


def start_superlink(run: Run, members: int, parameters: int, rounds: int) -> list[int]:
    """The same for a SuperLink and its SuperNodes."""
    address = f"{HOST}:{FLOWER_PORT}"
    (run.directory / "config.toml").write_text(
        f'[superlink.here]\naddress = "{address}"\ninsecure = true\n'
    )
    link = (FLOWER / "flower-superlink", "--insecure", "--disable-runtime-dependency-installation")
    server = run.start("superlink", *link, "--host", HOST, "--port", FLOWER_PORT)
    run.wait(lambda: FLOWER_READY in (run.directory / "superlink.log").read_text())
    node = (FLOWER / "flower-supernode", "--insecure", "--superlink", address)
    for index in range(members):
        own = ("--port", FLOWER_PORT + 1 + index, "--node-config", f"partition-id={index}")
        run.start(f"supernode{index}", *node, *own)
    app, work = ROOT / "benchmarks" / "rounds" / "flower_app", f'work="{run.directory}"'
    run.start("flwr", FLOWER / "flwr", "run", app, "here", "--run-config", work)
    return [server]


SYSTEMS = {"shoal": start_shoal, "flower": start_flower, "superlink": start_superlink}


def write_shards(directory: Path, members: int, dataset: Path) -> None:
    """Give each member an equal share of the queries, as counts of their hashed words."""
    examples = banking77(dataset).owned
    inputs = np.zeros((len(examples), FEATURES), np.float32)
    for row, example in zip(inputs, examples, strict=True):
        for word in re.findall(r"\w+", example.input.lower()):
            row[zlib.crc32(word.encode()) % FEATURES] += 1
    labels = np.unique([each.target for each in examples], return_inverse=True)[1]
    for index in range(members):
        inputs[index::members].tofile(directory / f"inputs{index}")
        labels[index::members].astype(np.int64).tofile(directory / f"labels{index}")


def private_bytes(pid: int) -> int:
    """Return a process's resident memory without files and shared memory, or 0 if it has ended."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10
    return 0


def cpu_seconds() -> float:
    """Return the CPU time of all other processes in this namespace, including ended ones."""
    times = (each.info["cpu_times"] for each in psutil.process_iter(["cpu_times"]))
    return float(sum(sum(each[:4]) for each in times if each)) - time.process_time()


def per_round(marks: Sequence[Path], cpu: Sequence[tuple[float, float]]) -> list[float]:
    """Return the seconds, bytes and CPU seconds of a round, which begins with its first member.

    cpu: samples of the clock and of `cpu_seconds`.
    """
    starts, sent = np.min([np.loadtxt(each) for each in marks], axis=0)[WARM_UP:].T
    used = np.interp(starts, *np.transpose(cpu))
    return [float(np.diff(each).mean()) for each in (starts, sent, used)]


def measure(
    system: str, members: int, parameters: int, rounds: int, dataset: Path | None
) -> list[float]:
    """Run a system once; returns the figures of `per_round`, and the peak memory."""
    # The start of one more round is the end of the last measured one.
    rounds += WARM_UP + 1
    with new_run() as run:
        settings = {"members": members, "parameters": parameters, "rounds": rounds}
        (run.directory / "work.json").write_text(json.dumps(settings | {"trains": bool(dataset)}))
        if dataset:
            write_shards(run.directory, members, dataset)
        marks, peak = [run.directory / f"marks{index}" for index in range(members)], 0
        servers = SYSTEMS[system](run, members, parameters, rounds)
        cpu = []

        def is_done() -> bool:
            nonlocal peak
            cpu.append((time.monotonic(), cpu_seconds()))
            peak = max(peak, *map(private_bytes, servers))
            return all(it.exists() and it.read_text().count("\n") == rounds for it in marks)

        run.wait(is_done)
        return [*per_round(marks, cpu), peak]


def compare(args: argparse.Namespace, members: int, parameters: int, dataset: Path | None) -> None:
    """Print one line for each system."""
    runs: dict[str, list[list[float]]] = {system: [] for system in args.systems}
    for _, system in product(range(args.repeats), runs):
        runs[system].append(measure(system, members, parameters, args.rounds, dataset))
    for system, results in runs.items():
        seconds, sent, cpu_s, peaks = zip(*results, strict=True)
        line: dict[str, Any] = {
            "benchmark": "round_time",
            "system": system,
            "members": members,
            "parameters": parameters,
            "work": "epoch" if dataset else "none",
            "rounds": args.rounds,
            "seconds": round(median(seconds), 4),
            "all_seconds": [round(each, 4) for each in seconds],
            "cpu_seconds": round(median(cpu_s), 4),
            "sent_mb": round(median(sent) / 1e6, 3),
            "peak_mib": round(max(peaks) / 2**20),
            "cpu": cpu_name(),
            "load": round(os.getloadavg()[0], 1),
        }
        print(json.dumps(line), flush=True)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=["shoal", "flower"])
    add("--members", nargs="+", type=int, default=[4])
    add("--parameters", nargs="+", type=int, default=[1_000_000])
    add("--work", nargs="+", choices=("epoch", "none"), default=["epoch", "none"])
    add("--rounds", type=int, default=10, help="measured in each run")
    add("--repeats", type=int, default=3)
    add("--data", type=Path, metavar="FOLDER", help="read Banking77 from FOLDER/banking77")
    args = parser.parse_args()
    # Before the network is left behind.
    dataset = fetch("banking77", args.data, ROOT / "runs/data") if "epoch" in args.work else None
    enter("benchmarks.round_time")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for members, parameters, work in product(args.members, args.parameters, args.work):
        compare(args, members, parameters, dataset if work == "epoch" else None)


if __name__ == "__main__":
    main()
