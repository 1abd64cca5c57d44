"""The wall time and bytes of a round in Shoal and in Flower. Prints JSON lines.

    python -m benchmarks.round_time [--members 4] [--parameters 1000000] [--work epoch none]
        [--systems shoal shoal-secure shoal-8-bits shoal-app flower flower-secure superlink]
        [--mbit 0 100] [--server-mbit 1000] [--strategy diloco] [--model gpt2] [--rounds 10]
        [--repeats 3] [--keep FOLDER] [--data FOLDER]

Every node, server and client is a process of its own, and all clients run rounds/work.py. `epoch`
is one epoch of an MLP on hashed words of a member's share of Banking77. `none` shows the overhead
alone. `flower` is `start_server` and `start_client`, which are deprecated but faster than
`superlink`, the recommended deployment, and `flower-secure` adds SecAgg+ to them. rivals/install.sh
installs them. Flower runs without TLS and stores nothing, whereas Shoal signs, encrypts and stores
as usual. `shoal-8-bits` is secure too, and so is `shoal-app`, a job that runs the app of
`superlink` unchanged. Shoal runs with this interpreter and its PYTHONPATH.
`--model gpt2 --parameters 124000000` has the 148 tensors of GPT-2.

Each member and Flower's server is a site with a network namespace and a link (network.py). The
systems take turns. A run's time is the mean over its rounds after the first two, and a line has the
median of the runs. Bytes come from the sites' interfaces. Transfers overlap the start of a round,
so a run of few rounds gives only a rough count. Memory and disk are those of the largest Shoal node
or of Flower's server: `peak_mib` is the highest sample without files and shared memory,
`peak_rss_mib` the kernel's exact peak with them. The benchmark fails unless every member ends with
the model that the strategy defines.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil
from numpy.typing import NDArray

import shoal
from benchmarks.federated.machine import cpu_name
from benchmarks.federated.processes import ROOT, SHOAL, exit_on_signals
from benchmarks.federated.sources import fetch
from benchmarks.network import Star, enter
from benchmarks.rivals.places import FLOWER_PORT, FLOWER_READY, MESH_PORT, RIVALS
from benchmarks.rounds.work import FEATURES, MODELS, Work, expected_model, flat, initial_weights

FLOWER = RIVALS / "flower" / "bin"
APP = ROOT / "benchmarks" / "rounds" / "flower_app"
HOST = "127.0.0.1"
WARM_UP = 2
POLL_S, LONGEST_S, LOG_SHOWN = 0.1, 900.0, 2000
# Of the model's whole change. Leaving out one of 31 members in one of 12 rounds gives 0.015.
# Training amplifies the differences in rounding.
TOLERANCE = {"none": 0.002, "epoch": 0.02}
# With 8 bits, the rounding error of the last round remains.
ROUNDING = {"shoal-8-bits": 0.05}


class Run:
    """The processes of one run, with their logs in `directory`."""

    def __init__(self, directory: Path, star: Star | None) -> None:
        self.directory, self._star = directory, star
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, name: str, *command: object, site: int = 0) -> int:
        """Start a single-threaded process, and return its id."""
        # gRPC would send its calls to a proxy, which no site can reach.
        own = {key: it for key, it in os.environ.items() if not key.lower().endswith("_proxy")}
        environment = own | {
            "PYTHONPATH": os.pathsep.join(filter(None, [own.get("PYTHONPATH"), str(ROOT)])),
            "OMP_NUM_THREADS": "1",
            "FLWR_HOME": str(self.directory),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            # Flower's programs start each other by name.
            "PATH": f"{FLOWER}{os.pathsep}{os.environ['PATH']}",
        }
        with (self.directory / f"{name}.log").open("wb") as log:
            words = [*map(str, command)]
            words = self._star.command(site, words) if self._star else words
            self.processes.append(subprocess.Popen(words, stdout=log, stderr=log, env=environment))
        return self.processes[-1].pid

    def wait(
        self, is_done: Callable[[], object], longest_s: float = LONGEST_S, poll_s: float = POLL_S
    ) -> None:
        """Poll until `is_done`; ends the benchmark if a process fails or time runs out."""
        deadline = time.monotonic() + longest_s
        while not is_done():
            has_failed = any(each.poll() for each in self.processes)
            if has_failed or time.monotonic() > deadline:
                logs = sorted(self.directory.glob("*.log"))
                tails = [f"{it.name}: {it.read_text()[-LOG_SHOWN:]}" for it in logs]
                why = "a process failed" if has_failed else f"no end after {longest_s:g} s"
                sys.exit("\n".join([*tails, f"{self.directory.name}: {why}"]))
            time.sleep(poll_s)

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
def new_run(
    star: Star | None = None, name: str = "shoal-benchmark", keep: Path | None = None
) -> Iterator[Run]:
    """Yield a run in a new directory, and stop it afterwards. A directory in `keep` remains."""
    run = Run(Path(tempfile.mkdtemp(prefix=f"{name}-", dir=keep)).resolve(), star)
    try:
        yield run
    finally:
        run.stop()
        if keep is None:
            shutil.rmtree(run.directory)


def start_shoal(run: Run, work: Work, is_secure: bool = False, bits: int = 32) -> list[int]:
    """Start the nodes and programs; returns the ids of the processes that aggregate."""
    nodes = shoal.create_mesh(
        run.directory / "mesh",
        work.initial_weights(),
        nodes=work.members,
        host="10.88.{index}.1",
        port=MESH_PORT,
        strategy=work.strategy,
        secure_aggregation=is_secure,
        update_bits=bits,
        rounds=work.rounds,
    )
    daemons = [run.start(it.name, *SHOAL, "run", it, site=site) for site, it in enumerate(nodes)]
    program = (sys.executable, "-m", "benchmarks.rounds.with_shoal", run.directory)
    for site in range(work.members):
        run.start(f"program{site}", *program, site, site=site)
    return daemons


def start_shoal_app(run: Run, work: Work) -> list[int]:
    """The same for a secure job that runs the Flower app."""
    mesh, where = run.directory / "mesh", ("--host", "10.88.{index}.1", "--port", str(MESH_PORT))
    init = [*SHOAL, "init", str(mesh), "--no-model", "--nodes", str(work.members), *where]
    subprocess.run(init, check=True, capture_output=True)
    nodes, daemons = [mesh / f"node{site}" for site in range(work.members)], []
    for site, node in enumerate(nodes):
        shoal.Jobs(node).add_dataset(
            "own",
            run.directory / "work.json",
            flower=APP,
            python=FLOWER.parent,
            node_config=f"partition-id={site}",
        )
        daemons.append(run.start(node.name, *SHOAL, "run", node, site=site))
    config = ("--flower", APP, "--run-config", f'work="{run.directory}"', "--dataset", "own")
    run.start("propose", *SHOAL, "job", "propose", nodes[0], "app", *config)
    run.wait(lambda: run.processes[-1].poll() == 0)
    # The proposer has tried the app once.
    (run.directory / "marks0").unlink()
    for site, node in enumerate(nodes):
        run.wait(shoal.Jobs(node, notify=lambda note: None).list)
        run.start(f"accept{site}", *SHOAL, "job", "accept", node, "app", site=site)
    return daemons


def start_flower(run: Run, work: Work, is_secure: bool = False) -> list[int]:
    """The same for Flower's server and clients."""
    program = (FLOWER / "python", "-m", "benchmarks.rounds.with_flower", run.directory)
    mode = "secure" if is_secure else "clear"
    server = run.start("server", *program, work.members, mode, site=work.members)
    for site in range(work.members):
        run.start(f"client{site}", *program, site, mode, site=site)
    return [server]


def start_superlink(run: Run, work: Work) -> list[int]:
    """The same for a SuperLink and its SuperNodes."""
    host, at_server = Star.address(work.members), partial(run.start, site=work.members)
    address = f"{host}:{FLOWER_PORT}"
    (run.directory / "config.toml").write_text(
        f'[superlink.here]\naddress = "{address}"\ninsecure = true\n'
    )
    link = (FLOWER / "flower-superlink", "--insecure", "--disable-runtime-dependency-installation")
    server = at_server("superlink", *link, "--host", host, "--port", FLOWER_PORT)
    run.wait(lambda: FLOWER_READY in (run.directory / "superlink.log").read_text())
    node = (FLOWER / "flower-supernode", "--insecure", "--superlink", address)
    for site in range(work.members):
        run.start(f"supernode{site}", *node, "--node-config", f"partition-id={site}", site=site)
    config = f'work="{run.directory}"'
    at_server("flwr", FLOWER / "flwr", "run", APP, "here", "--run-config", config)
    return [server]


SYSTEMS: dict[str, Callable[[Run, Work], list[int]]] = {
    "shoal": start_shoal,
    "shoal-secure": partial(start_shoal, is_secure=True),
    "shoal-8-bits": partial(start_shoal, is_secure=True, bits=8),
    "shoal-app": start_shoal_app,
    "flower": start_flower,
    "flower-secure": partial(start_flower, is_secure=True),
    "superlink": start_superlink,
}


def write_shards(directory: Path, members: int, dataset: Path) -> int:
    """Share out the queries, as counts of their hashed words; returns the largest share."""
    # Imported here, since it is slow and only training needs it.
    from benchmarks.federated.datasets import banking77

    examples = banking77(dataset).owned
    inputs = np.zeros((len(examples), FEATURES), np.float32)
    for row, example in zip(inputs, examples, strict=True):
        for word in re.findall(r"\w+", example.input.lower()):
            row[zlib.crc32(word.encode()) % FEATURES] += 1
    labels = np.unique([each.target for each in examples], return_inverse=True)[1]
    for index in range(members):
        inputs[index::members].tofile(directory / f"inputs{index}")
        labels[index::members].astype(np.int64).tofile(directory / f"labels{index}")
    return len(labels[::members])


def memory_bytes(pid: int, field: str) -> int:
    """Return a field of a process's status, or 0 if it has ended."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10
    return 0


def disk_bytes(directory: Path) -> int:
    """Return the space that a directory's files take, counting hard links once."""
    blocks = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.lstat(f"{folder}/{name}")
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def cpu_seconds() -> float:
    """Return the CPU time of all other processes in this namespace, including ended ones."""
    times = (each.info["cpu_times"] for each in psutil.process_iter(["cpu_times"]))
    return float(sum(sum(each[:4]) for each in times if each)) - time.process_time()


def per_round(marks: Sequence[Path], cpu: Sequence[tuple[float, float]]) -> dict[str, float]:
    """Return the figures of a round, which begins with its first member.

    cpu: samples of the clock and of `cpu_seconds`.
    """
    clocks, own, server = np.array([np.loadtxt(each)[WARM_UP:] for each in marks]).T
    starts = clocks.min(axis=1)
    sent = np.diff([*own.T, server.min(axis=1)]).mean(axis=1) / 1e6
    return {
        "seconds": float(np.diff(starts).mean()),
        "cpu_seconds": float(np.diff(np.interp(starts, *np.transpose(cpu))).mean()),
        "sent_mb": float(sent.sum()),
        "busiest_mb": float(sent.max()),
    }


def model_error(
    finals: Sequence[Path], first: NDArray[np.float32], expected: NDArray[np.float32]
) -> float:
    """Return the worst member's distance from the expected model, relative to its whole change."""
    distances = [np.linalg.norm(np.fromfile(each, np.float32) - expected) for each in finals]
    return float(np.max(distances) / np.linalg.norm(expected - first))


def measure(run: Run, system: str, longest_s: float) -> dict[str, float]:
    """Run a system once in a prepared directory; returns `per_round`, and the peaks."""
    work = Work(run.directory, 0)
    sites, turns = range(work.members), count()
    servers = SYSTEMS[system](run, work)
    nodes = [run.directory / "mesh" / f"node{site}" for site in sites]
    cpu, memory, rss, disk = [], [0], [0], [0]

    def is_done() -> bool:
        is_over = all((run.directory / f"final{site}").exists() for site in sites)
        cpu.append((time.monotonic(), cpu_seconds()))
        memory.extend(memory_bytes(pid, "RssAnon") for pid in servers)
        rss.extend(memory_bytes(pid, "VmHWM") for pid in servers)
        disk.extend(map(disk_bytes, nodes if is_over else [nodes[next(turns) % len(nodes)]]))
        return is_over

    # A sample takes CPU time from the systems, the more the more processes there are.
    run.wait(is_done, longest_s, POLL_S * max(1, work.members / 4))
    run.stop()
    peaks = {"peak_mib": memory, "peak_rss_mib": rss, "peak_disk_mib": disk}
    marks = [run.directory / f"marks{site}" for site in sites]
    return per_round(marks, cpu) | {name: max(each) / 2**20 for name, each in peaks.items()}


def flower_threads(members: int, mbit: float, server_mbit: float) -> int | None:
    """Return how many clients Flower serves at once, or None for its default of a few.

    If the server's link is no faster than a site's, a few let uploads overlap downloads. Otherwise
    they would leave that link idle.
    """
    return None if 0 < server_mbit <= (mbit or server_mbit) else members


def take_turns(
    args: argparse.Namespace, row: dict[str, Any], dataset: Path | None
) -> dict[str, list[dict[str, float]]]:
    """Return the figures of each system's runs; ends the benchmark if a model is wrong."""
    members, rates = row["members"], (row["mbit"], row["server_mbit"])
    first, expected = flat(initial_weights(row["parameters"], row["model"])), None
    runs: dict[str, list[dict[str, float]]] = {system: [] for system in args.systems}
    with Star(members + 1, rates_mbit=[rates[0]] * members + [rates[1]]) as star:
        for repeat, system in product(range(args.repeats), runs):
            name = f"{system}-{members}-{row['parameters']}-{rates[0]:g}-{repeat}"
            with new_run(star, name, args.keep) as run:
                settings = row | {
                    # The start of one more round is the end of the last measured one.
                    "rounds": WARM_UP + args.rounds + 1,
                    "trains": bool(dataset),
                    "most_examples": write_shards(run.directory, members, dataset)
                    if dataset
                    else 1,
                    "tables": [str(star.table(site)) for site in range(members + 1)],
                    "flower_threads": args.flower_threads or flower_threads(members, *rates),
                }
                (run.directory / "work.json").write_text(json.dumps(settings))
                figures = measure(run, system, args.timeout)
                if expected is None:
                    expected = expected_model(run.directory)
                error = model_error([*run.directory.glob("final*")], first, expected)
            if not error <= TOLERANCE[row["work"]] + ROUNDING.get(system, 0):
                sys.exit(f"{name}: the model is wrong; it is off by {error:.2g} of its change")
            figures["busiest_models"] = figures["busiest_mb"] * 1e6 / first.nbytes
            runs[system].append(figures | {"model_error": error})
            print(f"{run.directory.name}: {figures['seconds']:.3f} s", file=sys.stderr)
    return runs


def summarize(runs: dict[str, list[dict[str, float]]]) -> Iterator[dict[str, Any]]:
    """Yield each system's medians, its highest peaks and error, and its time over Flower's."""
    seconds = {system: [run["seconds"] for run in own] for system, own in runs.items()}
    for system, own in runs.items():
        figures = {}
        for name in own[0]:
            pick = max if name.startswith(("peak", "model_error")) else median
            figures[name] = pick([run[name] for run in own])
        for rival in runs.keys() & {"flower", "flower-secure"}:
            figures[f"over_{rival.replace('-', '_')}"] = figures["seconds"] / median(seconds[rival])
        rounded = {name: float(f"{each:.4g}") for name, each in figures.items()}
        yield {"system": system, **rounded, "all_seconds": [round(it, 4) for it in seconds[system]]}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=["shoal", "flower"])
    add("--members", nargs="+", type=int, default=[4])
    add("--parameters", nargs="+", type=int, default=[1_000_000])
    add("--model", choices=MODELS, default="mlp", help="the shapes of the tensors")
    add("--strategy", choices=["fedavg", "diloco"], default="fedavg")
    add("--work", nargs="+", choices=TOLERANCE, default=["epoch", "none"])
    add("--mbit", nargs="+", type=float, default=[0], help="each site's link; 0: no limit")
    add("--server-mbit", type=float, help="the link of Flower's server; default: like a site's")
    add("--flower-threads", type=int, help="clients served at once; default: to suit the links")
    add("--rounds", type=int, default=10, help="measured in each run")
    add("--repeats", type=int, default=3)
    add("--timeout", type=float, default=LONGEST_S, help="seconds after which a run fails")
    add("--keep", type=Path, metavar="FOLDER", help="keep each run's nodes and logs in FOLDER")
    add("--data", type=Path, metavar="FOLDER", help="read Banking77 from FOLDER/banking77")
    args = parser.parse_args()
    if min(args.rounds, args.repeats, *args.members, *args.parameters) < 1:
        parser.error("--rounds, --repeats, --members and --parameters must be at least 1")
    if args.model != "mlp" and "epoch" in args.work:
        parser.error(f"--model {args.model} needs --work none")
    runs_app = not {"superlink", "shoal-app"}.isdisjoint(args.systems)
    if runs_app and (args.model, args.strategy) != ("mlp", "fedavg"):
        parser.error("the Flower app has only --model mlp and --strategy fedavg")
    needs_flower = runs_app or any("shoal" not in it for it in args.systems)
    if needs_flower and not (FLOWER / "python").exists():
        parser.error(f"{FLOWER} is missing; run benchmarks/rivals/install.sh, or set SHOAL_RIVALS")
    # Before the network is left behind.
    dataset = fetch("banking77", args.data, ROOT / "runs/data") if "epoch" in args.work else None
    enter("benchmarks.round_time")
    if args.keep:
        args.keep.mkdir(parents=True, exist_ok=True)
    rows = product(args.members, args.parameters, args.mbit, args.work)
    for members, parameters, mbit, work in rows:
        row = {"members": members, "parameters": parameters, "work": work, "rounds": args.rounds}
        row |= {"model": args.model, "strategy": args.strategy}
        row |= {"mbit": mbit, "server_mbit": mbit if args.server_mbit is None else args.server_mbit}
        for line in summarize(take_turns(args, row, dataset if work == "epoch" else None)):
            machine = {"cpu": cpu_name(), "load": round(os.getloadavg()[0], 1)}
            print(json.dumps({"benchmark": "round_time"} | row | line | machine), flush=True)


if __name__ == "__main__":
    exit_on_signals()
    main()
