"""Shoal's column: real nodes on this machine, started with the documented commands."""

import asyncio
import json
import math
import os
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
from benchmarks.federated.processes import Process
from benchmarks.federated.results import Result
from benchmarks.federated.rows import MEMBERS, Row, with_members
from benchmarks.federated.slow_machines import slowed
from benchmarks.federated.text_tasks import Regression
from shoal.gossip.rule.mesh_parameters import USUAL_STEPS
from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import node_directories
from shoal.node.storage.checkpoint_dirs import checkpoint_directories, chosen_checkpoint
from shoal.node.storage.genesis import load_genesis
from shoal.node.telemetry.status_client import as_plain, fetch_status

POLL_S = 0.5
# Answering costs the nodes CPU time, so they are asked for their status less often.
STATUS_S, ENDING_STATUS_S = 2.0, 0.75
# After its last checkpoint, a mesh gets this long to validate it.
QUIET_S = 8.0
RUN_MAX_S = 3600
# Recorded with the options for `shoal init`, but not passed to it.
ONE_COMMAND = "--one-command"


class Node(NamedTuple):
    """One run of a node. A restarted node counts its traffic from zero again."""

    process: Process
    directory: Path


class Mesh:
    """The processes of one run, and what has been seen of its nodes.

    keeps_checkpoints: link each of the first node's checkpoints into kept/, since nodes prune them.
    """

    def __init__(self, folder: Path, size: int, *, keeps_checkpoints: bool) -> None:
        self.folder, self._keeps_checkpoints = folder, keeps_checkpoints
        self.nodes = [folder / "mesh" / f"node{index}" for index in range(size)]
        self.statuses: dict[Node, dict[str, Any]] = {}
        # The CPU seconds of all processes when each checkpoint appeared.
        self.checkpoints: dict[Path, float] = {}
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

    def node(self, directory: Path, *words: object) -> Process:
        """Start a command that runs the node, or the nodes, in `directory`."""
        process = self._start(self.folder / f"{directory.name}.log", *words)
        self._started += [Node(process, n) for n in node_directories(directory) or [directory]]
        return process

    def status(self, process: Process) -> dict[str, Any] | None:
        """The last status of a process's node, if it has answered yet."""
        return next((each for node, each in self.statuses.items() if node.process is process), None)

    def finish(self, processes: Sequence[Process]) -> None:
        """Wait until these processes have ended."""
        self.wait(lambda: not any(process.is_running() for process in processes))

    def wait_until_idle(self, processes: Sequence[Process]) -> None:
        """Wait until nodes whose run has no end have stopped training and committed all deltas."""

        def has_finished(process: Process) -> bool:
            status = self.status(process)
            if status is None or status["training"]["state"] != "finished":
                return False
            return not status["gossip"]["pending_deltas"]

        self.wait(lambda: all(map(has_finished, processes)))
        finished = time.time()

        def is_quiet() -> bool:
            written = [path.stat().st_mtime for path in self.nodes[0].glob("checkpoints")]
            return time.time() - max(finished, *written, 0.0) >= QUIET_S

        self.wait(lambda: bool(checkpoint_directories(self.nodes[0])) and is_quiet())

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
            self._keep_checkpoints()
            # A node that is done exits soon, and its last status has the final figures.
            is_ending = any(self.statuses[n]["run"]["done"] for n in running if n in self.statuses)
            if time.monotonic() - self._asked >= (ENDING_STATUS_S if is_ending else STATUS_S):
                self._ask(running)

    def remove_models(self) -> None:
        """Delete the node directories and checkpoints, which take gigabytes. The logs stay."""
        for name in ("mesh", "kept"):
            shutil.rmtree(self.folder / name, ignore_errors=True)

    def _start(self, log: Path, *words: object) -> Process:
        self._processes.append(process := Process(log, *words))
        self.stack.callback(process.stop)
        return process

    def _ask(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            with suppress(UnreachableError, UserError):
                status = as_plain(asyncio.run(fetch_status(str(node.directory))))
                self.statuses[node] = status
                (self.folder / f"{node.directory.name}.json").write_text(json.dumps(status))
        self._asked = time.monotonic()

    def _keep_checkpoints(self) -> None:
        for height, checkpoint in checkpoint_directories(self.nodes[0]).items():
            kept = self.folder / "kept" / str(height)
            if self._keeps_checkpoints and kept not in self.checkpoints:
                shutil.copytree(checkpoint, kept, copy_function=os.link)
                self.checkpoints[kept] = self.cpu_s


def run_shoal(
    experiment: Experiment, row: Row, seed: int, options: Sequence[str], *, keep: bool = False
) -> Result:
    """Train a row with real nodes, and score the first node's best checkpoint on the test data."""
    learner, milestone = experiment.learner, row.workload.milestone
    folder = experiment.work / with_members(f"shoal-{row.name}-{seed}", row.members)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    data, owned = f"{folder}/member{{index}}{learner.suffix}", experiment.data.owned
    for index, share in enumerate(experiment.members(row.split, seed)):
        learner.write([owned[each] for each in share], Path(data.format(index=index)))

    # Scoring is slow, so only runs with default settings are timed to the milestone.
    is_usual = not (row.settings or row.joins_late or row.slow) and row.members == MEMBERS
    is_timed = milestone is not None and is_usual
    mesh, began = Mesh(folder, row.members, keeps_checkpoints=is_timed), time.monotonic()
    with mesh.stack:
        _train(mesh, experiment, row, data, [f"--seed={seed}", *options])
    seconds = round(time.monotonic() - began)

    best = chosen_checkpoint(mesh.nodes[0])
    statuses = [*mesh.statuses.values()]
    result = experiment.figures(_scored(experiment, best), row.split, seed) | {
        "cpu_s": mesh.cpu_s,
        "bytes": sum(sum(status["sent_bytes"].values()) for status in statuses),
        "seconds": seconds,
        "trained": [int(status["training"]["tokens"]) for status in statuses],
        "height": int(best.name),
        "has_end": bool(statuses[-1]["run"]["length"]),
        **_reported(statuses, learner.metric),
    }
    if spare := experiment.data.spare:
        # More validation data than the members hold out, for choosing between defaults.
        result["spare_value"] = round(learner.value(_scored(experiment, best, spare)), 4)
    if milestone is not None and is_timed:
        result["milestone_cpu_s"] = None
        for checkpoint, cpu_s in mesh.checkpoints.items() if result["value"] >= milestone else ():
            if learner.value(_scored(experiment, checkpoint)) >= milestone:
                result["milestone_cpu_s"] = cpu_s
                break
    if not keep:
        mesh.remove_models()
    return result


def _train(mesh: Mesh, experiment: Experiment, row: Row, data: str, options: list[str]) -> None:
    learner, first = experiment.learner, mesh.nodes[0]
    is_one_command = ONE_COMMAND in options and not row.slow
    options = [each for each in options if each != ONE_COMMAND]
    options = [*(f"--set={each}" for each in ("train.threads=1", *row.settings)), *options]
    initial, ports = row.early if row.joins_late else row.members, free_ports(row.members)
    # A mesh needs its labels named if not all data is there yet, or if the data is private.
    is_private = any("privacy.epsilon" in each for each in options)
    if is_private:
        # The data is public, and each run may spend a whole budget on it.
        options.append(f"--set=policy.budget_directory={mesh.folder / 'budgets'}")
    has_classes = learner.labels and not isinstance(learner, Regression)
    needs_labels = has_classes and (row.joins_late or is_private)
    labels = ["--labels", ",".join(learner.labels)] if needs_labels else []
    mesh.command(
        "init", first.parent, "--nodes", initial, "--host", "127.0.0.1", "--port", ports[0],
        "--data", data, *learner.init_options(), *labels, *options,
    )  # fmt: skip
    genesis = load_genesis(first / "genesis")[0]
    if not (genesis.parameters.ends or is_private):
        # The rounds are limited to the baselines' number of epochs.
        steps = learner.epochs * len(experiment.data.train) / (row.members * learner.batch)
        rounds = math.ceil(steps / (genesis.parameters.local_steps or USUAL_STEPS))
        limit = f"--set=train.max_rounds={rounds}"
        mesh.wait_until_idle([mesh.node(node, "run", node, limit) for node in mesh.nodes])
        return
    directories = [first.parent] if is_one_command else mesh.nodes[:initial]
    running = [mesh.node(each, "run", each, "--until-done") for each in directories]
    with slowed(running[len(running) - row.slow :]):
        mesh.finish(running)
    if not row.joins_late:
        return
    hosts = [mesh.node(node, "run", node) for node in mesh.nodes[:initial]]
    mesh.wait(lambda: all(map(mesh.status, hosts)))
    invitation = mesh.command("invite", first, "--role", "validator", "--uses", row.members - 1)
    token = next(word for word in invitation.split() if word.startswith("shoal1."))
    own_settings = [each for each in options if each.startswith(("--set=train.", "--set=policy."))]
    if isinstance(learner, Pretrained) and genesis.lora is not None:
        own_settings += ["--base", learner.location]

    def join(index: int, *words: str) -> Process:
        node = mesh.nodes[index]
        return mesh.node(
            node, "join", "--token", token, "--dir", node, "--data", data.format(index=index),
            "--listen", f"127.0.0.1:{ports[index]}", *words, *own_settings,
        )  # fmt: skip

    last = row.members - 1 if row.in_turn else initial
    for index in range(initial, last):
        mesh.wait_until_idle([*hosts, join(index)])
    mesh.finish([join(index, "--until-done") for index in range(last, row.members)])


def _scored(experiment: Experiment, checkpoint: Path, data: Sequence[Example] = ()) -> np.ndarray:
    """Score a checkpoint on `data`, or else on the test data."""
    learner = experiment.learner
    if isinstance(learner, Encoder) and (checkpoint / "adapter_config.json").exists():
        checkpoint = _merged(checkpoint, learner.location)
    return learner.score_checkpoint(checkpoint, data or experiment.data.test)


def _merged(checkpoint: Path, base: str) -> Path:
    """Export adapters and their base as one model for transformers."""
    merged = checkpoint.parents[1] / f"merged-{checkpoint.name}"
    if merged.exists():
        return merged
    words = ("export", checkpoint, "--base", base, "--transformers", merged)
    process = Process(merged.with_suffix(".log"), *words)
    while process.is_running():
        time.sleep(POLL_S)
    process.check()
    return merged


def _reported(statuses: Sequence[dict[str, Any]], metric: str) -> Result:
    """The metric of the whole mesh as the run itself reports it, with its sample size."""
    # A node may exit between two requests, so that its last status lacks some final scores.
    validation = max(
        (status.get("validation", {}) for status in reversed(statuses)),
        key=lambda each: (each.get("full", False), each.get("members", 0)),
    )
    metrics = {each["name"]: each["value"] for each in validation.get("metrics", ())}
    name = "micro_f1" if metric == "F1" else metric.lower()
    if name == "accuracy" and name not in metrics:
        name = "exact_match"
    if metrics.get(name) is None:
        return {"reported": None}
    return {
        "reported": round(metrics[name], 4),
        "reported_count": validation["generated" if name == "exact_match" else "count"],
        "reported_height": validation["height"],
    }
