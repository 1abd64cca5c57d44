"""A mesh of real daemons on loopback, with one training thread for each."""

import json
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import psutil

import shoal
from benchmarks.federated.processes import ROOT, SHOAL
from benchmarks.members.history import History
from benchmarks.members.program import ROUNDS_PER_CHECKPOINT, TARGET, train
from shoal.node.common.free_ports import free_ports

VALIDATORS = 4
INVITATION_USES = 255
STOP_S = 15.0
CONSENT = "--set=policy.allow_readable_updates=true"


@dataclass
class Daemon:
    """A `shoal run` or `shoal join` process, and the state of its program and its log."""

    directory: Path
    process: subprocess.Popen[bytes]
    votes: bool
    program: threading.Thread | None = None
    stopped: threading.Event = field(default_factory=threading.Event)
    log_offset: int = 0

    @property
    def name(self) -> str:
        return self.directory.name


def process_trees(daemons: Iterable[Daemon]) -> dict[str, list[psutil.Process]]:
    """Each daemon's process and its descendants, from one pass over the process table."""
    processes, children = {}, defaultdict(list)
    for each in psutil.process_iter():
        with suppress(psutil.Error):
            children[each.ppid()].append(each.pid)
            processes[each.pid] = each

    def tree(pid: int) -> list[psutil.Process]:
        return [processes[pid], *(each for child in children[pid] for each in tree(child))]

    return {each.name: tree(each.process.pid) for each in daemons if each.process.pid in processes}


class Mesh:
    """Starts, watches and ends the daemons. The caller must call `close`."""

    def __init__(self, directory: Path, *, round_s: float) -> None:
        self.directory, self.round_s = directory, round_s
        self.history = History()
        self.running: list[Daemon] = []
        # The exit codes of the daemons that ended without being killed.
        self.exited: dict[str, int] = {}
        self._started, self._token, self._uses_left = 0, "", 0

    @property
    def interval_s(self) -> float:
        """The normal time between checkpoints."""
        return ROUNDS_PER_CHECKPOINT * self.round_s

    def create(self) -> None:
        """Create the mesh and start its validators."""
        nodes = shoal.create_mesh(
            self.directory,
            {"w": np.zeros_like(TARGET)},
            nodes=VALIDATORS,
            host="127.0.0.1",
            port=free_ports(VALIDATORS)[0],
            strategy="delta-log",
            local_steps=5,
            rounds_per_checkpoint=ROUNDS_PER_CHECKPOINT,
        )
        for node in nodes:
            self._start(node, "run", node, votes=True)

    def invite(self, count: int) -> None:
        """Issue an invitation, unless the current one admits `count` more members."""
        if self._uses_left < count:
            words = [
                "invite",
                str(self.running[0].directory),
                f"--uses={INVITATION_USES}",
                "--json",
                CONSENT,
            ]
            reply = subprocess.check_output([*SHOAL, *words], cwd=ROOT)
            self._token, self._uses_left = json.loads(reply)["invitation"], INVITATION_USES

    def join(self) -> Daemon:
        """Start a new member with `shoal join`."""
        self.invite(1)
        self._uses_left -= 1
        node, listen = self.directory / f"node{self._started}", f"127.0.0.1:{free_ports(1)[0]}"
        where = "--dir", node, "--listen", listen
        return self._start(node, "join", "--token", self._token, *where, CONSENT)

    def kill(self, daemons: list[Daemon]) -> None:
        """Send SIGKILL to these daemons and their descendants."""
        trees = process_trees(daemons)
        for each in daemons:
            self._forget(each)
            _kill(trees.get(each.name, []))
        for each in daemons:
            each.process.wait()

    def poll(self) -> None:
        """Read the new lines of the logs, note exits, and start the programs of new daemons."""
        for each in [*self.running]:
            self._read_log(each)
            if (code := each.process.poll()) is not None:
                self.exited[each.name] = code
                self._forget(each)
        listening = self.history.first("node.listening")
        for each in self.running:
            if each.program is None and each.name in listening:
                seed = int(each.name.removeprefix("node"))
                arguments = (each.directory, seed, lambda: self.round_s, each.stopped)
                each.program = threading.Thread(target=train, args=arguments, daemon=True)
                each.program.start()

    def wait(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Wait for some seconds, or until a condition holds; returns whether it does."""
        deadline = time.monotonic() + seconds
        while True:
            self.poll()
            left = deadline - time.monotonic()
            if (holds := bool(until())) or left <= 0:
                return holds
            time.sleep(min(1, left))

    def close(self) -> None:
        """Ask all daemons to stop, and kill whatever remains of them."""
        trees = process_trees(self.running)
        for each in self.running:
            each.stopped.set()
            each.process.terminate()
        deadline = time.monotonic() + STOP_S
        for each in self.running:
            with suppress(subprocess.TimeoutExpired):
                each.process.wait(max(0, deadline - time.monotonic()))
        _kill(process for tree in trees.values() for process in tree)

    def _start(self, node: Path, *words: object, votes: bool = False) -> Daemon:
        command = [*SHOAL, *map(str, words)]
        with node.with_suffix(".log").open("wb") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT
            )
            self.running.append(Daemon(node, process, votes))
        self._started += 1
        return self.running[-1]

    def _forget(self, daemon: Daemon) -> None:
        daemon.stopped.set()
        self.running.remove(daemon)
        self.history.ended[daemon.name] = time.time()

    def _read_log(self, daemon: Daemon) -> None:
        with daemon.directory.with_suffix(".log").open("rb") as log:
            log.seek(daemon.log_offset)
            for line in log:
                if line.endswith(b"\n"):
                    daemon.log_offset += len(line)
                    self.history.add(daemon.name, line)
                else:
                    break


def _kill(processes: Iterable[psutil.Process]) -> None:
    for each in processes:
        # psutil checks that the id has not been reused.
        with suppress(psutil.NoSuchProcess):
            each.kill()
