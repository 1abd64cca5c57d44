"""Real nodes that run jobs, with small generated tables and a program that trains on them."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import numpy as np

import shoal
from shoal.node.common.free_ports import free_ports
from tests.support.processes import SHOAL, Process, command, invite, run_node, status, wait_until

# Logistic regression by gradient descent. A file NODE/../../pause holds it before each round.
PROGRAM = """
import os, sys, time
import numpy as np
import shoal

rows = np.genfromtxt(sys.argv[2], delimiter=",", skip_header=1, usecols=(0, 1, 3))
x, y = rows[:, :2], rows[:, 2]
with shoal.join_training(sys.argv[1], dataset_size=len(y)) as mesh:
    w = mesh.receive()["w"]
    while not mesh.done:
        while w.any() and os.path.exists(os.path.join(sys.argv[1], "..", "..", "pause")):
            time.sleep(0.05)
        mesh.send({"w": w - 2 * x.T @ (1 / (1 + np.exp(-x @ w)) - y) / len(y)}, steps=1)
        w = mesh.receive()["w"]
"""


def write_table(path: Path, seed: int, rows: int = 200) -> Path:
    """Write the columns a, b, sex and y, where y follows a logistic model of a and b."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(rows, 2))
    sex, y = rng.choice(["f", "m"], rows), x @ [1, -2] + rng.logistic(size=rows) > 0
    lines = (f"{a:.4f},{b:.4f},{s},{int(c)}\n" for (a, b), s, c in zip(x, sex, y, strict=True))
    with path.open("w") as file:
        file.write("a,b,sex,y\n")
        file.writelines(lines)
    return path


def say(*words: object, code: int = 0, program: tuple[str, ...] = SHOAL) -> str:
    """Run a command that must end with this exit code; returns its output, or its error."""
    argv = command(*map(str, words), program=program)
    done = subprocess.run(argv, capture_output=True, text=True, timeout=900)
    assert done.returncode == code, f"{words}: {done.stdout}{done.stderr}"
    return done.stderr if code else done.stdout


class Consortium:
    """The nodes of one mesh. Each has the dataset `table`, and the program for it."""

    def __init__(self, place: Path, directories: Sequence[Path], program: tuple[str, ...] = SHOAL):
        self.place, self.directories, self._program = place, directories, program
        self.jobs = [shoal.Jobs(each, notify=lambda note: None) for each in directories]
        self.running: dict[int, Process] = {}
        self.settings: dict[int, Sequence[str]] = {}
        (place / "program.py").write_text(PROGRAM)
        for index in range(len(directories)):
            self.register(index, "table", write_table(place / f"site{index}.csv", index))

    @classmethod
    def create(
        cls, place: Path, nodes: int, *options: object, program: tuple[str, ...] = SHOAL
    ) -> Self:
        """Create a mesh without a model."""
        port = free_ports(nodes)[0]
        say("init", place / "mesh", "--no-model", "--nodes", nodes, "--port", port, *options)
        return cls(place, [place / "mesh" / f"node{index}" for index in range(nodes)], program)

    @classmethod
    @contextmanager
    def of_operators(
        cls, place: Path, nodes: int, *options: object, program: tuple[str, ...] = SHOAL
    ) -> Iterator[Self]:
        """Run a mesh whose first node has invited the others, which all have these options."""
        with cls.create(place, 1, *options, program=program) as first:
            others = [place / "mesh" / f"node{index}" for index in range(1, nodes)]
            token = invite(first.directories[0], "--uses", str(len(others)))
            for each, port in zip(others, free_ports(len(others)), strict=True):
                joining = ("--dir", each, "--listen", f"127.0.0.1:{port}", "--no-start")
                say("join", "--token", token, *joining, *options)
            found = cls(place, [*first.directories, *others], program)
            found.running = first.running
            found.start(*range(1, nodes))
            yield found

    def register(self, index: int, name: str, source: Path, **options: Any) -> None:
        words = (sys.executable, str(self.place / "program.py"), "{node}", "{data}")
        self.jobs[index].add_dataset(name, source, command=words, **options)

    def __enter__(self) -> Self:
        try:
            self.start(*range(len(self.directories)))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for each in self.running.values():
            with suppress(subprocess.TimeoutExpired):
                each.stop()
            each.kill()

    def start(self, *indices: int) -> None:
        """Start nodes, and wait until all that run are linked."""
        for index in indices:
            extra = self.settings.get(index, ())
            self.running[index] = run_node(self.directories[index], *extra, program=self._program)
        self.until(lambda: all(self._links(each) >= len(self.running) - 1 for each in self.running))

    def _links(self, index: int) -> int:
        reply = status(self.jobs[index].site.settings.node.inspect_listen)
        return sum(each.state == "connected" for each in reply.peers) if reply else -1

    def kill(self, index: int) -> None:
        """Kill -9 a node's daemon."""
        self.running.pop(index).kill()

    def until(self, condition: Callable[[], object], seconds: float = 240.0) -> None:
        wait_until(lambda: bool(condition()), [*self.running.values()], seconds=seconds)

    def propose(self, name: str, by: int = 0, **options: Any) -> dict[str, Any]:
        """Propose that the program is trained on `table`."""
        options = {"dataset": "table", "rounds": 3, **options}
        return self.jobs[by].propose_program(name, {"w": np.zeros(2, np.float32)}, **options)

    def facts(self, index: int, name: str) -> dict[str, Any]:
        """A job as a node lists it, or {} if it has not arrived."""
        with suppress(shoal.UserError):
            return self.jobs[index].show(name)
        return {}

    def reach(self, name: str, state: str, *indices: int) -> None:
        """Wait until a job has a state on these nodes, by default on all that run."""
        chosen = indices or [*self.running]
        self.until(lambda: all(self.facts(each, name).get("state") == state for each in chosen))

    def accept(self, name: str, *indices: int, **options: Any) -> None:
        """Accept a job as soon as its files have arrived."""
        for index in indices:
            deadline = time.monotonic() + 120
            while True:
                try:
                    self.jobs[index].accept(name, **options)
                    break
                except shoal.UserError as error:
                    is_early = "knows no job" in str(error) or "not arrived" in str(error)
                    if not is_early or time.monotonic() > deadline:
                        raise
                    time.sleep(0.1)

    def roots(self, index: int, name: str) -> list[str]:
        """The final roots that a node knows of, once all participants have ended."""
        self.until(
            lambda: all(
                it["outcome"] for it in self.facts(index, name)["sites"] if it["takes_part"]
            )
        )
        return [it["root"] for it in self.facts(index, name)["sites"] if it["takes_part"]]

    def json(self, *words: object) -> Any:
        return json.loads(say(*words, "--json"))
