"""The nodes of a chaos run: real processes, started as a person starts them, killed as nobody
should be."""

import asyncio
import json
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.aggregation.weighting.density import budget_for
from shoal.cli.demo.processes import clean_environment
from shoal.node.common.free_ports import free_ports
from shoal.node.creation.create import create_mesh
from shoal.node.creation.request import MeshRequest
from shoal.node.identity.identity import Identity
from shoal.node.identity.key_backup import KEY_NAME
from shoal.node.settings.node_settings import load_settings
from shoal.node.settings.presets import Preset, apply_preset
from tests.support.forks.python import pid_of, send_signal
from tests.support.mesh import TEXT, TINY_MODEL
from tests.support.processes import SHOAL

# A round of training takes about a second beside four others on two cores.
LOCAL_STEPS = 60
# With the usual rate, so long a round can move a weight by more than a delta may.
LEARNING_RATE = 2e-4
SETTINGS: dict[str, object] = {
    "train.batch": 2,
    "train.sequence": 16,
    "train.eval_batches": 1,
    "consensus.base_timeout_s": 1,
    "consensus.candidate_timeout_s": 2,
    "consensus.capture": True,
    "gossip.summary_interval_s": 1,
    "gossip.fetch_timeout_s": 4,
}
STOP_SECONDS = 30.0
# On a busy machine it takes a minute until a node has loaded what it needs.
REFUSED_S = 120.0


def found_nodes(
    directory: Path,
    *,
    host: str,
    ports: list[int],
    listen: list[str] | None = None,
    steps: int = LOCAL_STEPS,
) -> list[Path]:
    """Make a mesh of tiny models that says a new checkpoint every few seconds.

    listen: where each node does, if others reach it elsewhere.
    """
    nodes = len(ports)
    text = directory / "text"
    text.mkdir(parents=True)
    for number in range(40):
        (text / f"{number}.txt").write_text(f"Story {number}. " + TEXT * 20)
    mesh = {
        "local_steps": steps,
        "learning_rate": LEARNING_RATE,
        "rounds_per_checkpoint": 2,
        "budget": budget_for(256, nodes),
    }
    request = MeshRequest(
        directory, nodes, host, ports=ports, data=str(text), model=TINY_MODEL, preset=Preset(mesh)
    )
    create_mesh(request)
    made = request.directories
    for index, node in enumerate(made):
        where = {"node.listen": listen[index]} if listen else {}
        apply_preset(Preset(mesh={}, settings={}), node, {**SETTINGS, **where})
    return made


class Cluster:
    """All nodes; index by index in the order of their directories."""

    def __init__(
        self,
        directories: list[Path],
        *,
        prefix: Callable[[int], list[str]] = lambda index: [],
        program: tuple[str, ...] = SHOAL,
    ) -> None:
        """`prefix` stands before the command of a node."""
        # The places where nodes are, and all directories that ever were there.
        self.directories = directories
        self.ever = list(directories)
        self.starts = [0] * len(directories)
        # Directories that have forgotten votes, each with the one that remembers them.
        self.forgetful: list[tuple[Path, Path]] = []
        self._prefix, self._program = prefix, program
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * len(directories)
        # Other processes with the key of a node.
        self._strangers: dict[int, subprocess.Popen[bytes]] = {}
        for directory in directories:
            shutil.copytree(directory, place_of(directory, "backup"))

    def pids(self) -> list[int | None]:
        """The process of each node that is meant to run."""
        return [pid_of(process) if process is not None else None for process in self._processes]

    def start(self, index: int) -> None:
        """Start a node from its own disk."""
        self._processes[index] = self._run(index, self.directories[index], self.log(index))
        self.starts[index] += 1

    def _run(self, index: int, directory: Path, log: Path, *flags: str) -> subprocess.Popen[bytes]:
        with log.open("ab") as file:
            return subprocess.Popen(
                self._command(index, "run", str(directory), *flags),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                env={**clean_environment(), "SHOAL_LOG__FORMAT": "json"},
                start_new_session=True,
            )

    def _command(self, index: int, *words: str) -> list[str]:
        return [*self._prefix(index), *self._program, *words]

    async def shoal(self, index: int, *words: str) -> tuple[int, str]:
        """Type a command where a node is; returns its exit code and what it prints."""
        process = await asyncio.create_subprocess_exec(
            *self._command(index, *words),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=clean_environment(),
        )
        try:
            outputs = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        code, (printed, told) = process.returncode or 0, (each.decode() for each in outputs)
        with (self.ever[0].parent / "commands.log").open("a") as log:
            when = time.strftime("%H:%M:%S")
            log.write(f"{when} shoal {' '.join(words)}\nexit {code}: {printed}{told}\n")
        return code, printed

    def start_stranger(self, index: int, kind: str) -> None:
        """Start another process with a node's key: from a copy of its directory as it is now, or
        from the backup of before its first start."""
        original = self.directories[index]
        place = place_of(original, kind)
        if kind == "copy":
            shutil.rmtree(place, ignore_errors=True)
            # Files vanish while the original runs.
            with suppress(shutil.Error):
                shutil.copytree(original, place)
        host = load_settings(original).node.listen.rpartition(":")[0]
        elsewhere = f"node.listen={host}:{free_ports(1)[0]}"
        self._strangers[index] = self._run(
            index, place, place.with_suffix(".log"), "--set", elsewhere
        )

    def end_stranger(self, index: int) -> None:
        """End it, if it has not ended by itself."""
        process = self._strangers.pop(index)
        send_signal(process, signal.SIGKILL)
        process.wait()

    async def until_refused(self, index: int, place: Path) -> int | None:
        """Start a node that is away from a directory with which it must not run; returns the exit
        code, None if it still runs after REFUSED_S."""
        self._strangers[index] = process = self._run(index, place, place.with_suffix(".log"))
        try:
            return await asyncio.to_thread(process.wait, REFUSED_S)
        except subprocess.TimeoutExpired:
            return None
        finally:
            self.end_stranger(index)

    def replace(self, index: int, directory: Path) -> None:
        """A node with another key and directory takes the place of one that is away."""
        shutil.copytree(directory, place_of(directory, "backup"))
        self.directories[index] = directory
        self.ever.append(directory)

    def kill(self, index: int) -> None:
        """Kill -9, and nobody expects it to run any more."""
        process = self._processes[index]
        assert process is not None
        self._processes[index] = None
        send_signal(process, signal.SIGKILL)
        process.wait()

    def signal(self, index: int, number: signal.Signals) -> None:
        """Send a signal to the node's own process."""
        process = self._processes[index]
        if process is not None and process.poll() is None:
            send_signal(process, number)

    def deaths(self) -> Iterator[str]:
        """One line for each node that ended though nobody killed it."""
        for index, process in enumerate(self._processes):
            if process is not None and process.poll() is not None:
                yield f"{self.name(index)} ended by itself with {process.returncode}"

    async def stop(self) -> list[str]:
        """End everything in order; one line for each node that would not."""
        running = {i: p for i, p in enumerate(self._processes) if p is not None}
        problems = list(self.deaths())
        for index in list(self._strangers):
            self.end_stranger(index)
        for process in running.values():
            if process.poll() is None:
                # One that is stopped cannot hear that it should end.
                send_signal(process, signal.SIGCONT)
                process.terminate()
        for index, process in running.items():
            try:
                await asyncio.to_thread(process.wait, STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                problems.append(f"{self.name(index)} did not end within {STOP_SECONDS:.0f} s")
        self._processes = [None] * len(self._processes)
        return problems

    def name(self, index: int) -> str:
        """What people call the node."""
        return self.directories[index].name

    def log(self, index: int) -> Path:
        """What the node printed, over all its lives."""
        return self.directories[index].with_name(f"{self.name(index)}.log")

    def complaints(self) -> dict[str, int]:
        """How often the nodes logged each event at level error, and `evidence`."""
        counts: dict[str, int] = {}
        for directory in self.ever:
            for line in _log_lines(directory.with_name(f"{directory.name}.log")):
                if line.get("level") in ("error", "critical") or line.get("event") == "evidence":
                    event = str(line.get("event"))
                    counts[event] = counts.get(event, 0) + 1
        return counts


def node_id_of(directory: Path) -> str:
    """The id of the node whose directory this is."""
    return Identity.load(directory / KEY_NAME).node_id.hex()


def place_of(directory: Path, kind: str) -> Path:
    """Where a copy of a node's directory lies."""
    return directory.parent / kind / directory.name


def _log_lines(path: Path) -> Iterator[dict[str, Any]]:
    if not path.exists():
        return
    for line in path.read_text(errors="replace").splitlines():
        if line.startswith("{"):
            try:
                yield json.loads(line)
            except ValueError:
                continue
        elif line.startswith("Traceback"):
            yield {"level": "error", "event": "traceback"}
