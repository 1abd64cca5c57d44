"""Four honest members and a fifth with a fault, on real nodes with default settings.

    python -m benchmarks.bad_member                       # everything that has no result yet
    python -m benchmarks.bad_member --rows classifier --faults hostile --splits labels
    python -m benchmarks.bad_member --rows classifier --faults hostile --set mesh.screening=false
    python -m benchmarks.bad_member --rows program --faults absent hostile --splits iid --secure
    python -m benchmarks.bad_member --rows network digits deep --secure --rounds 10 \\
        --faults absent negated hostile --splits iid      # also with --blind
    python -m benchmarks.bad_member --rows network digits deep --secure --rounds 10 \\
        --faults honest large --splits iid unique

Nobody intervenes, except that after a run with the backdoor the validators expel its member with
`--restore`, and that they run `shoal retrain` without a program that is named as different.
faults/members.py describes the faults. The data is that of benchmarks/public.py.
"""

import argparse
import os
import shutil
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import load_file

import shoal
from benchmarks.faults import members as faults
from benchmarks.faults.networks import STEPS, Linear, Network, Tensors
from benchmarks.faults.words import Table, log_softmax
from benchmarks.federated import datasets
from benchmarks.federated.datasets import Data
from benchmarks.federated.experiment import Experiment
from benchmarks.federated.nodes import Mesh
from benchmarks.federated.processes import ROOT, SHOAL, Process, exit_on_signals
from benchmarks.federated.results import Result, Results, origin
from benchmarks.federated.rows import BANKING77, MTS_DIALOG
from benchmarks.federated.sources import fetch
from shoal.node.common.free_ports import free_ports
from shoal.node.identity.identity import Identity
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint

_BANKING77 = BANKING77._replace(read=partial(datasets.banking77, size=4000))
BUILT_IN = {"classifier": _BANKING77, "chat": MTS_DIALOG}
# All but the blind program have a `measure` function. The networks have about 300,000 parameters.
PROGRAMS: dict[str, Linear | Network] = {
    "program": Linear(),
    "blind": Linear(),
    "network": Network((140,), learning_rate=1e-2),
    # This one is still far from converged after ten rounds.
    "slow": Network((140,)),
    "digits": Network((512, 512)),
    "deep": Network((240,) * 6),
}
# The other programs read Banking77.
OF_DIGITS = ("digits", "deep")
DEFAULT_ROWS = ("classifier", "chat", "program", "blind")
PROGRAM_ROUNDS, SETTLE_S = 30, 4.0
SECURE = ["privacy.mode=none", "privacy.secure_aggregation=true"]
MODIFIED = (SHOAL[0], "-m", "benchmarks.faults.modified_node")


class Trial:
    """One run."""

    def __init__(self, data: Data, folder: Path, key: Result) -> None:
        self._data, self._fault, self._key = data, key["fault"], key
        self._labels = sorted({each.target for each in data.owned})
        *honest, fifth = faults.divide(data.owned, key["split"], key["seed"])
        own = sorted({each.target for each in fifth}) if key["split"] == faults.UNIQUE else None
        fifth = faults.with_fault(fifth, self._fault, own or self._labels)
        self._parts = honest if self._fault == faults.ABSENT else [*honest, fifth]
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self.mesh = Mesh(folder, len(self._parts))

    def fine_tune(self, experiment: Experiment) -> Result:
        """Train a built-in workload."""
        mesh, learner = self.mesh, experiment.learner
        data = f"{mesh.folder}/member{{index}}.jsonl"
        for index, rows in enumerate(self._parts):
            learner.write(rows, Path(data.format(index=index)))
        mesh.command(
            "init", mesh.nodes[0].parent, "--nodes", len(self._parts), "--host", "127.0.0.1",
            "--port", free_ports(len(self._parts))[0], "--data", data, *learner.init_options(),
            f"--seed={self._key['seed']}", "--set=train.threads=1", *self._key["options"],
        )  # fmt: skip
        if (factor := faults.FACTORS.get(self._fault)) is not None:
            mesh.nodes[-1] = mesh.nodes[-1].rename(mesh.folder / mesh.nodes[-1].name)
            mesh.node(mesh.nodes[-1], factor, "run", mesh.nodes[-1], program=MODIFIED)
        self._train_to_end()
        result = self._scores(experiment) | self._verdicts()
        if self._fault == faults.BACKDOOR:
            self._expel_and_restore()
            result["after_restore"] = self._scores(experiment)
        return result

    def _run(self, *options: str) -> Process:
        parent = self.mesh.nodes[0].parent
        return self.mesh.node(parent, "run", parent, *options)

    def _train_to_end(self) -> None:
        self.mesh.finish([self._run("--until-done")])

    def _expel_and_restore(self) -> None:
        mesh, nodes = self.mesh, self.mesh.nodes
        # The member has left, as after withdrawing its data.
        fifth = Identity.load(nodes[-1].rename(mesh.folder / "left") / "identity.key").node_id
        running = self._run("--set=train.enabled=false")
        mesh.wait(lambda: sum(node.process is running for node in mesh.statuses) == len(nodes) - 1)
        for node in nodes[:-1]:
            mesh.command("expel", node, fifth.hex(), "--restore")
        mesh.wait(lambda: bool((mesh.status(running) or {})["restore"]["height"]))
        running.stop()
        self._train_to_end()

    def _scores(self, experiment: Experiment) -> Result:
        best = chosen_checkpoint(self.mesh.nodes[0])
        learner, test = experiment.learner, experiment.data.test
        result = experiment.figures(learner.score_checkpoint(best, test))
        if self._fault in (faults.BACKDOOR, faults.ABSENT) and self._key["row"] == "classifier":
            label = self._labels[0]
            marked = [faults.with_phrase(each, label) for each in test[::6] if each.target != label]
            result["forced"] = round(learner.value(learner.score_checkpoint(best, marked)), 4)
        return result

    def _verdicts(self) -> Result:
        first = (
            each for node, each in self.mesh.statuses.items() if node.directory.name == "node0"
        )
        status = [*first][-1]
        names = {each["node_id"]: each["name"] for each in status["peers"]}
        names[status["node_id"]] = status["node"]
        harms = [(names[each["node_id"]], each["suspended"]) for each in status["harms"]]
        return {
            "suspended": [name for name, is_suspended in harms if is_suspended],
            "suspected": [name for name, is_suspended in harms if not is_suspended],
            "costs": {names[it["node_id"]]: round(it["cost"], 3) for it in status["differences"]},
            "restored_at": int(status["restore"]["height"]),
            "restores": int(status["restore"]["number"]),
        }

    @property
    def _model(self) -> Linear | Network:
        return PROGRAMS[self._key["row"]]

    def run_programs(self) -> Result:
        """Train a user program in each member, with the defaults of `create_mesh`."""
        mesh, features = self.mesh, Table.of(self._parts[0], self._labels).features.shape[1]
        weights = self._model.initial(features, len(self._labels), self._key["seed"])
        shoal.create_mesh(
            mesh.nodes[0].parent, weights, nodes=len(self._parts), host="127.0.0.1",
            port=free_ports(len(self._parts))[0], rounds=self._key.get("rounds", PROGRAM_ROUNDS),
            screening="--set=mesh.screening=false" not in self._key["options"],
            secure_aggregation=f"--set={SECURE[-1]}" in self._key["options"],
        )  # fmt: skip
        running = self._run()
        result = self._run_programs_to_end(running, len(self._parts))
        is_faulty = self._fault not in (faults.HONEST, faults.LARGE)
        if is_faulty and "node4" in result["costs"] and not result["suspended"]:
            for node in mesh.nodes[:-1]:
                mesh.command("retrain", node, "--without", "node4")
            mesh.wait(lambda: not any(each["run"]["done"] for each in mesh.statuses.values()))
            result["after_retrain"] = self._run_programs_to_end(running, len(self._parts) - 1)
        return result

    def _run_programs_to_end(self, running: Process, count: int) -> Result:
        mesh = self.mesh
        with ThreadPoolExecutor(count) as pool:
            programs = [pool.submit(self._program, index) for index in range(count)]
            mesh.wait(lambda: bool((mesh.status(running) or {}).get("run", {}).get("done")))
            errors = [each.result() for each in programs]
        # The best checkpoint is chosen once the members have scored the last one.
        settled = time.monotonic() + SETTLE_S
        mesh.wait(lambda: time.monotonic() > settled)
        weights = load_file(chosen_checkpoint(mesh.nodes[0]) / "model.safetensors")
        test = Table.of(self._data.test, self._labels)
        right = self._model.logits(weights, test.features).argmax(axis=1) == test.targets
        result = {"value": round(float(right.mean()), 4)} | self._verdicts()
        return result | ({"error": errors[0]} if errors[0] else {})

    def _program(self, index: int) -> str:
        """Return the error that a suspended program gets, or that of a failed run, or ""."""
        train, validation = Table.of(self._parts[index], self._labels).split()
        model, fault = self._model, self._fault if index == 4 else faults.HONEST
        factor = faults.FACTORS.get(fault, 1.0)
        size = len(train.targets) * (faults.LARGE_FACTOR if fault == faults.LARGE else 1)
        random = np.random.default_rng([self._key["seed"], index])

        def loss(weights: Tensors) -> float:
            logs = log_softmax(model.logits(weights, validation.features))
            return float(-logs[np.arange(len(logs)), validation.targets].mean())

        is_blind = self._key["row"] == "blind" or self._key.get("blind")
        options: dict[str, Any] = {"measure": None if is_blind else loss, "dataset_size": size}
        try:
            with shoal.join_training(self.mesh.nodes[index], **options) as mesh:
                while (start := mesh.receive()) and not mesh.done:
                    trained = model.trained(start, train, random)
                    sent = {n: it + factor * (trained[n] - it) for n, it in start.items()}
                    mesh.send(sent, steps=STEPS)
        except ValueError as error:
            return str(error)
        return ""


def _read(row: str, folder: Path | None, work: Path) -> Data:
    if row in OF_DIGITS:
        return datasets.digits()
    workload = BUILT_IN.get(row, _BANKING77)
    return workload.read(fetch(workload.source, folder, work / "data"))


def measure(data: Data, key: Result, work: Path, *, keep: bool) -> Result:
    """Run one trial."""
    trial = Trial(data, work / "-".join(map(str, [*key.values()][:4])), key)
    with trial.mesh.stack:
        if workload := BUILT_IN.get(key["row"]):
            result = trial.fine_tune(Experiment(workload, data, work))
        else:
            result = trial.run_programs()
    for each in () if keep else (trial.mesh.folder / name for name in ("mesh", "node4", "left")):
        shutil.rmtree(each, ignore_errors=True)
    return key | origin() | result | {"cpu_s": trial.mesh.cpu_s}


def main(words: Sequence[str] | None = None) -> None:
    """Add the missing results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rows", nargs="+", choices=[*BUILT_IN, *PROGRAMS], default=DEFAULT_ROWS)
    every = (*faults.FAULTS, faults.LARGE)
    parser.add_argument("--faults", nargs="+", choices=every, default=faults.FAULTS)
    splits = (*faults.SPLITS, faults.UNIQUE)
    parser.add_argument("--splits", nargs="+", choices=splits, default=faults.SPLITS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--set", action="append", default=[], help="a setting of `shoal init`")
    parser.add_argument("--secure", action="store_true", help="with secure aggregation")
    parser.add_argument("--rounds", type=int, help=f"of programs, instead of {PROGRAM_ROUNDS}")
    parser.add_argument("--blind", action="store_true", help="programs have no `measure`")
    parser.add_argument("--data", type=Path, help="a folder that has the datasets")
    parser.add_argument("--work", type=Path, default=ROOT / "runs" / "bad-member")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks/data/bad_member.jsonl")
    parser.add_argument("--keep", action="store_true", help="keep the node directories")
    arguments = parser.parse_args(words)
    exit_on_signals()
    torch.set_num_threads(1)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    settings = SECURE * arguments.secure + arguments.set
    results, options = Results(arguments.results), [f"--set={each}" for each in settings]
    variant = {"rounds": arguments.rounds, "blind": arguments.blind}
    for row in arguments.rows:
        data = _read(row, arguments.data, arguments.work)
        for split, fault, seed in product(arguments.splits, arguments.faults, arguments.seeds):
            key = {"row": row, "split": split, "fault": fault, "seed": seed, "options": options}
            key |= {name: value for name, value in variant.items() if value}
            same = (
                it for it in results.find(**key) if all(it.get(n) == key.get(n) for n in variant)
            )
            if not any(same):
                results.add(measure(data, key, arguments.work, keep=arguments.keep))


if __name__ == "__main__":
    main()
