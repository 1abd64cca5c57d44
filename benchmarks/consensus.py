"""Consensus latency and throughput: python -m benchmarks.consensus [--quick] [--sizes 4 7 16 31].

Each validator is a process with the daemon's own links, driver, replica and database: real gRPC
over loopback, real Ed25519 and SQLite with fsync, but no training. Prints JSON lines:

- latency: from submitting one operation to its durable commit at the submitter, one at a time. All
  come from one validator, which is therefore the primary in every n-th turn. The components are
  reported too: a ping over the same link, one durable transaction, one signature and one
  verification. So is the limit of one machine: the CPU time of all validators per operation
  (`cpu_ms`), and that time divided over all cores (`cpu_bound_ms`).
- throughput: operations per second with 64 in flight.
- failover: the primary is killed with -9 and an operation is submitted at the same moment; the
  result is the seconds until it commits. The killed validator restarts before the next kill.

Exits with 1 if a goal is missed. The validators compete for this machine's cores, so 31 validators
on two cores do not represent 31 machines.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import psutil

from shoal.node.common.free_ports import free_ports
from shoal.node.identity.identity import Identity
from shoal.node.settings.node_settings import ConsensusSettings

START_SECONDS = 180.0
# Commits between two kills, enough for the back-off of the last view change to reset.
SETTLE_COMMITS = 8
WARM_UP = 10
GOALS_MS = {(4, "p50_ms"): 10.0, (4, "p99_ms"): 50.0}
FAILOVER_P95_S = 3.0
# Above USUAL_MAX validators the timeout is multiplied by PATIENCE: with all of them on a few cores,
# an operation takes longer than the default timeout.
USUAL_MAX = 16
PATIENCE = 5


class Validator:
    """A worker process and the two pipes to it."""

    def __init__(self, directory: Path, index: int) -> None:
        self.index = index
        command = [sys.executable, "-m", "benchmarks.consensus_worker", str(directory), str(index)]
        with (directory / f"validator{index}.log").open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )

    def send(self, do: str, **values: Any) -> None:
        """Send a command; `receive` waits for the reply."""
        assert self._process.stdin is not None
        print(json.dumps({"do": do, **values}), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        """Return the reply to the oldest command."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"validator {self.index} exited; see its log")
        return json.loads(line)

    def ask(self, do: str, **values: Any) -> Any:
        """Send a command and wait for the reply."""
        self.send(do, **values)
        return self.receive()

    def cpu_seconds(self) -> float:
        """Return the process's user and system CPU time so far."""
        times = psutil.Process(self._process.pid).cpu_times()
        return float(times.user + times.system)

    def kill(self) -> float:
        """Kill with -9, and return the monotonic time just before."""
        moment = time.monotonic()
        self._process.kill()
        self.close()
        return moment

    def close(self) -> None:
        """Close its input, which stops it, and wait."""
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        try:
            self._process.wait(timeout=30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class Mesh:
    """n fully connected validators."""

    def __init__(self, directory: Path, n: int) -> None:
        self._directory = directory
        ports = free_ports(n)
        members = {}
        for index in range(n):
            home = directory / f"validator{index}"
            home.mkdir()
            identity = Identity.create(home / "identity.key")
            members[identity.node_id.hex()] = f"127.0.0.1:{ports[index]}"
        self._keys = list(members)
        self._view, self._proposer = 0, ""
        self.timeout_s = ConsensusSettings().base_timeout_s * (1 if n <= USUAL_MAX else PATIENCE)
        spec = {
            "mesh_id": hashlib.sha256(b"benchmark").hexdigest(),
            "members": members,
            "timeout_s": self.timeout_s,
        }
        (directory / "mesh.json").write_text(json.dumps(spec))
        self.validators = [Validator(directory, index) for index in range(n)]
        self.settle()

    @property
    def n(self) -> int:
        return len(self.validators)

    @property
    def faults(self) -> int:
        """f, the number of validators that may fail."""
        return (self.n - 1) // 3

    @property
    def view(self) -> int:
        """The majority's view when the mesh last settled. It grows when a primary is too slow."""
        return self._view

    def settle(self) -> None:
        """Wait until all are connected and have the same log, and all but f are in one view.

        A validator that timed out alone waits in a later view until f others time out too, because
        views only increase.
        """
        deadline = time.monotonic() + START_SECONDS
        while True:
            states = [each.ask("state") for each in self.validators]
            here = Counter(s["view"] for s in states if s["active"])
            self._view, together = here.most_common(1)[0] if here else (0, 0)
            same = len({s["executed"] for s in states}) == 1
            if (
                same
                and together >= self.n - self.faults
                and all(s["links"] == self.n - 1 for s in states)
            ):
                self._proposer = next(s["primary"] for s in states if s["view"] == self._view)
                return
            if time.monotonic() > deadline:
                raise RuntimeError(f"the mesh of {self.n} validators did not settle: {states}")
            time.sleep(0.3)

    def primary(self) -> Validator:
        """Return the primary when the mesh last settled. The role rotates every few operations."""
        return self.validators[self._keys.index(self._proposer)]

    def backup(self) -> Validator:
        """Return a validator that is not the primary."""
        others = sorted(set(self._keys) - {self._keys[self.primary().index]})
        return self.validators[self._keys.index(others[0])]

    def cpu_seconds(self) -> float:
        """Return the total user and system CPU time of all validators so far."""
        return sum(each.cpu_seconds() for each in self.validators)

    def restart(self, gone: Validator) -> None:
        """Start a killed validator from its disk."""
        self.validators[gone.index] = Validator(self._directory, gone.index)
        self.settle()

    def close(self) -> None:
        """Stop all validators."""
        for each in self.validators:
            each.close()


def quantile(values: list[float], share: float) -> float:
    """The smallest value that at least this share of all values does not exceed."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def measure_latency(mesh: Mesh, count: int) -> dict[str, Any]:
    """Measure the latency of one operation at a time, and its components."""
    submitter = mesh.backup()
    submitter.ask("latency", count=WARM_UP)
    view, before_s = mesh.view, mesh.cpu_seconds()
    pairs = submitter.ask("latency", count=count)
    cpu_ms = 1e3 * (mesh.cpu_seconds() - before_s) / count
    took_ms = [1e3 * (end - begin) for begin, end in pairs]
    mesh.settle()
    parts = submitter.ask("roofline")
    return {
        "measure": "latency",
        "validators": mesh.n,
        "operations": count,
        **{f"p{p}_ms": round(quantile(took_ms, p / 100), 2) for p in (50, 90, 99)},
        "view_changes": mesh.view - view,
        "timeout_s": mesh.timeout_s,
        "cpu_ms": round(cpu_ms, 2),
        "cpu_bound_ms": round(cpu_ms / (os.cpu_count() or 1), 2),
        **{name: round(value, 3) for name, value in parts.items()},
    }


def measure_throughput(mesh: Mesh, count: int) -> dict[str, Any]:
    """Many operations under way at once, all from one backup."""
    seconds = mesh.backup().ask("flood", count=count)
    mesh.settle()
    return {
        "measure": "throughput",
        "validators": mesh.n,
        "operations_per_second": round(1 / seconds, 1),
    }


def measure_failover(mesh: Mesh, kills: int) -> dict[str, Any]:
    """Kill the primary again and again, each time a different one."""
    seconds = []
    for _ in range(kills):
        mesh.backup().ask("latency", count=SETTLE_COMMITS)
        mesh.settle()
        primary, submitter = mesh.primary(), mesh.backup()
        moment = primary.kill()
        ((_, committed),) = submitter.ask("latency", count=1)
        seconds.append(committed - moment)
        mesh.restart(primary)
    return {
        "measure": "failover",
        "validators": mesh.n,
        "kills": kills,
        "p50_s": round(quantile(seconds, 0.5), 3),
        "p95_s": round(quantile(seconds, 0.95), 3),
        "max_s": round(max(seconds), 3),
    }


def missed(line: dict[str, Any]) -> list[str]:
    """Which goals a line misses."""
    found = [
        f"n = {n}: {name} is {line[name]}, more than {goal:g}"
        for (n, name), goal in GOALS_MS.items()
        if line["measure"] == "latency" and line["validators"] == n and line[name] > goal
    ]
    if line["measure"] == "failover" and line["p95_s"] > FAILOVER_P95_S:
        found.append(f"the next commit came {line['p95_s']} s after the primary was killed")
    return found


def main() -> int:
    """Print the lines as they come; 1 when a goal is missed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--sizes", type=int, nargs="+", default=[4, 7, 16, 31])
    parser.add_argument(
        "--operations",
        type=int,
        help="operations per latency measurement; default: depends on the size",
    )
    parser.add_argument("--quick", action="store_true", help="only n = 4, with fewer repetitions")
    args = parser.parse_args()
    quick = args.quick
    failures = []
    for n in [4] if quick else args.sizes:
        count = args.operations or (100 if quick else max(60, 2000 // n))
        # Use the working directory's disk, because /tmp may be in memory, where fsync does nothing.
        Path("runs").mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=Path("runs").resolve()) as directory:
            mesh = Mesh(Path(directory), n)
            try:
                lines = [measure_latency(mesh, count)]
                lines.append(measure_throughput(mesh, 256 if quick else 64 * max(2, 64 // n)))
                if n == 4:
                    lines.append(measure_failover(mesh, 3 if quick else 20))
            finally:
                mesh.close()
        for line in lines:
            load = round(os.getloadavg()[0], 1)
            print(json.dumps({**line, "cpus": os.cpu_count(), "load": load}), flush=True)
            failures += missed(line)
    for failure in failures:
        print(failure, file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
