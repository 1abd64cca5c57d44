"""Shoal's columns: real nodes on this machine, started with the documented commands."""

import asyncio
import json
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.federated.datasets import Example
from benchmarks.federated.experiment import Experiment
from benchmarks.federated.pretrained import Encoder, Pretrained
from benchmarks.federated.processes import SHOAL, Process
from benchmarks.federated.results import RECIPES, Result
from benchmarks.federated.rows import FOUNDER, LATE, MEMBERS, TOGETHER, Row
from benchmarks.federated.text_tasks import Regression
from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import node_directories
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint
from shoal.node.storage.genesis import load_genesis
from shoal.node.telemetry.status_client import as_plain, fetch_status

POLL_S = 0.5
# Answering costs the nodes CPU time, so they are asked for their status less often.
STATUS_S, ENDING_STATUS_S = 2.0, 0.75
RUN_MAX_S = 3600


class Node(NamedTuple):
    """One run of a node. A restarted node counts its traffic from zero again."""

    process: Process
    directory: Path


class Mesh:
    """The processes of one run, and what has been seen of its nodes."""

    def __init__(self, folder: Path, size: int) -> None:
        self.folder = folder
        self.nodes = [folder / "mesh" / f"node{index}" for index in range(size)]
        self.statuses: dict[Node, dict[str, Any]] = {}
        self.stack = ExitStack()
        self._processes: list[Process] = []
        self._started: list[Node] = []
        self._deadline, self._asked = time.monotonic() + RUN_MAX_S, 0.0

    @property
    def cpu_s(self) -> float:
        """The CPU seconds of all commands so far."""
        return round(sum(process.cpu_s for process in self._processes), 1)

    def command(self, name: str, *words: object) -> str:
        """Run a command to its end; returns its output."""
        process = self._start(self.folder / f"{name}.log", name, *words)
        self.finish([process])
        return process.log.read_text()

    def node(self, directory: Path, *words: object, program: Sequence[str] = SHOAL) -> Process:
        """Start a command that runs the node, or the nodes, in `directory`."""
        process = self._start(self.folder / f"{directory.name}.log", *words, program=program)
        self._started += [Node(process, n) for n in node_directories(directory) or [directory]]
        return process

    def status(self, process: Process) -> dict[str, Any] | None:
        """The last status of a process's node, if it has answered yet."""
        return next((each for node, each in self.statuses.items() if node.process is process), None)

    def finish(self, processes: Sequence[Process]) -> None:
        """Wait until these processes have ended."""
        self.wait(lambda: not any(process.is_running() for process in processes))

    def wait(self, condition: Callable[[], bool]) -> None:
        """Watch the nodes until a condition holds."""
        is_met = False
        while not is_met:
            if time.monotonic() > self._deadline:
                raise SystemExit(f"the run in {self.folder} did not end within {RUN_MAX_S} s")
            time.sleep(POLL_S)
            is_met = condition()
            alive = [process for process in self._processes if process.is_running()]
            running = [node for node in self._started if node.process in alive]
            for process in self._processes:
                process.check()
            # A node that is done exits soon, and its last status has the final figures.
            is_ending = any(self.statuses[n]["run"]["done"] for n in running if n in self.statuses)
            if time.monotonic() - self._asked >= (ENDING_STATUS_S if is_ending else STATUS_S):
                self._ask(running)

    def remove_models(self) -> None:
        """Delete the node directories and checkpoints, which take gigabytes. The logs stay."""
        shutil.rmtree(self.folder / "mesh", ignore_errors=True)

    def _start(self, log: Path, *words: object, program: Sequence[str] = SHOAL) -> Process:
        self._processes.append(process := Process(log, *words, program=program))
        self.stack.callback(process.stop)
        return process

    def _ask(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            with suppress(UnreachableError, UserError):
                status = as_plain(asyncio.run(fetch_status(str(node.directory))))
                self.statuses[node] = status
                (self.folder / f"{node.directory.name}.json").write_text(json.dumps(status))
        self._asked = time.monotonic()


def write_shares(experiment: Experiment, row: Row, seed: int, folder: Path) -> str:
    """Write each member's data into a new folder; returns their path, with `{index}` in it."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    data, owned = f"{folder}/member{{index}}.jsonl", experiment.data.owned
    for index, share in enumerate(experiment.members(row.split, seed)):
        experiment.learner.write([owned[each] for each in share], Path(data.format(index=index)))
    return data


def run_shoal(
    experiment: Experiment,
    row: Row,
    method: str,
    seed: int,
    options: Sequence[str] = (),
    *,
    keep: bool = False,
) -> Result:
    """Train a row with real nodes, and score the first node's best checkpoint on the test data."""
    learner, folder = experiment.learner, experiment.work / f"{method}-{row.name}-{seed}"
    data = write_shares(experiment, row, seed, folder)
    mesh, began = Mesh(folder, MEMBERS), time.monotonic()
    with mesh.stack:
        _train(mesh, experiment, row, data, [f"--seed={seed}", *RECIPES[method], *options])
    seconds = round(time.monotonic() - began)

    best = chosen_checkpoint(mesh.nodes[0])
    statuses = [*mesh.statuses.values()]
    result: Result = experiment.figures(_scored(experiment, best)) | {
        "cpu_s": mesh.cpu_s,
        "bytes": sum(sum(status["sent_bytes"].values()) for status in statuses),
        "seconds": seconds,
        "trained": [int(status["training"]["tokens"]) for status in statuses],
        "height": int(best.name),
    }
    if spare := experiment.data.spare:
        # More validation data than the members hold out, for choosing between defaults.
        result["spare_value"] = round(learner.value(_scored(experiment, best, spare)), 4)
    if not keep:
        mesh.remove_models()
    return result


def _train(mesh: Mesh, experiment: Experiment, row: Row, data: str, options: list[str]) -> None:
    learner, first, ports = experiment.learner, mesh.nodes[0], free_ports(MEMBERS)
    options = [*(f"--set={each}" for each in ("train.threads=1", *row.settings)), *options]
    if row.start == FOUNDER:
        options.append(f"--set=mesh.min_members={MEMBERS}")
    is_private = any("privacy.epsilon" in each for each in options)
    if is_private:
        # The data is public, and each run may spend a whole budget on it.
        options.append(f"--set=policy.budget_directory={mesh.folder / 'budgets'}")
    # A mesh needs its labels named if not all data is there yet, or if the data is private.
    has_classes = learner.labels and not isinstance(learner, Regression)
    is_secure = any("privacy.secure_aggregation" in each for each in options)
    needs_labels = has_classes and (row.start != TOGETHER or is_private or is_secure)
    labels = ["--labels", ",".join(learner.labels)] if needs_labels else []
    mesh.command(
        "init", first.parent, "--nodes", MEMBERS if row.start == TOGETHER else 1,
        "--host", "127.0.0.1", "--port", ports[0],
        "--data", data, *learner.init_options(), *labels, *options,
    )  # fmt: skip
    if row.start == TOGETHER:
        mesh.finish([mesh.node(first.parent, "run", first.parent, "--until-done")])
        return
    if row.start == LATE:
        # With --until-done, a node without peers can exit before its last status has been read.
        alone = mesh.node(first.parent, "run", first.parent)
        mesh.wait(lambda: (status := mesh.status(alone)) is not None and status["run"]["done"])
        alone.stop()
    # A node whose run is over must stay up without --until-done, so that others can join it.
    host = mesh.node(first, "run", first, *([] if row.start == LATE else ["--until-done"]))
    mesh.wait(lambda: mesh.status(host) is not None)
    consent = "--set=policy.allow_readable_updates=true"
    invitation = mesh.command("invite", first, "--role=validator", "--uses", MEMBERS - 1, consent)
    token = next(word for word in invitation.split() if word.startswith("shoal1."))
    own_settings = [each for each in options if each.startswith(("--set=train.", "--set=policy."))]
    if isinstance(learner, Pretrained) and load_genesis(first / "genesis")[0].lora is not None:
        own_settings += ["--base", learner.location]

    def join(index: int) -> Process:
        node = mesh.nodes[index]
        return mesh.node(
            node, "join", "--token", token, "--dir", node, "--data", data.format(index=index),
            "--listen", f"127.0.0.1:{ports[index]}", "--until-done", consent, *own_settings,
        )  # fmt: skip

    joined = [*map(join, range(1, MEMBERS))]
    mesh.finish(joined if row.start == LATE else [host, *joined])


def _scored(experiment: Experiment, checkpoint: Path, data: Sequence[Example] = ()) -> np.ndarray:
    """Score a checkpoint on `data`, or else on the test data."""
    learner = experiment.learner
    if isinstance(learner, Encoder) and (checkpoint / "adapter_config.json").exists():
        checkpoint = _merged(checkpoint)
    return learner.score_checkpoint(checkpoint, data or experiment.data.test)


def _merged(checkpoint: Path) -> Path:
    """Export adapters and their base as one model for transformers."""
    merged = checkpoint.parents[1] / f"merged-{checkpoint.name}"
    if merged.exists():
        return merged
    words = ("export", checkpoint, "--transformers", merged)
    process = Process(merged.with_suffix(".log"), *words)
    while process.is_running():
        time.sleep(POLL_S)
    process.check()
    return merged
