"""The baselines, which are pooled training, FedAvg and training alone, and their tuning.

Trained weights are kept in the work directory, so no run is made twice. Their file records the
costs of the run, and the commit, date and CPU on which those were measured.
"""

import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from benchmarks.federated.activations import cached, skip_frozen_layers
from benchmarks.federated.datasets import Example
from benchmarks.federated.experiment import Experiment
from benchmarks.federated.fedavg import factors_of, fedavg
from benchmarks.federated.learner import Tensors
from benchmarks.federated.pretrained import Encoder
from benchmarks.federated.processes import ROOT
from benchmarks.federated.results import Result, Results, origin
from benchmarks.federated.trainer import Trainer, set_weights, weights_of

RATES = (1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 1e-1, 3e-1, 1.0, 3.0)
# FedAvg's server learning rates.
SERVER_RATES = (1.0, 2.0)
TUNING_SEED = 0
# FedAvg with smaller steps for batches with one label.
DAMPED = "damped-fedavg"


def search(
    first: float, badness: Callable[[float], tuple[float, ...]], rates: Sequence[float] = RATES
) -> float:
    """Walk along `rates` until both neighbours of the best rate have been tried; returns it.

    The walk also crosses ties in the first item of `badness`, since a model that always predicts
    the most frequent label has the same accuracy at many rates.
    """
    tried = {rates.index(first): badness(first)}
    while True:
        best = min(tried, key=tried.__getitem__)
        tied = [index for index, value in tried.items() if value[0] == tried[best][0]]
        neighbours = {index + side for index in tied for side in (-1, 1)}
        if not (untried := neighbours.intersection(range(len(rates))) - tried.keys()):
            return rates[best]
        tried[min(untried)] = badness(rates[min(untried)])


class Baselines:
    """Runs the baselines of one workload. Each method returns the fields of a result."""

    def __init__(self, experiment: Experiment, results: Results) -> None:
        self._experiment, self._results = experiment, results
        self._learner, self._workload = experiment.learner, experiment.workload
        self._is_cached = isinstance(self._learner, Encoder)
        self._parts: dict[str, tuple[list[Tensors], float]] = {}

    def pooled(self, seed: int) -> Result:
        """Train on all members' data in one place, with an ordinary script."""
        rate = self._tuned("pooled")
        return self._result(self._script(rate, seed)) | {"rate": rate}

    def alone(self, member: int, split: str, seed: int) -> Result:
        """Train on one member's data, with the script and the learning rate of pooled training."""
        rate, train = self._tuned("pooled"), self._experiment.data.train
        own = [train[at] for at in self._experiment.members(split, seed)[member] if at < len(train)]
        return self._result(self._script(rate, seed, f"alone{member}-{split}", own)) | {
            "rate": rate
        }

    def fedavg(self, split: str, seed: int) -> Result:
        """Train with FedAvg. The clients' learning rate is tuned first, then the server's.

        Classifiers with one-step rounds, whose members have mostly one label, tune the clients'
        rate again with damping, and use the better variant. If the clients' sizes differ greatly,
        the validation data also decides between equal and proportional batches.
        """
        rate = self._tuned("fedavg")
        server_rate = min(SERVER_RATES, key=partial(self._trial, "fedavg", rate))
        rates = {"fedavg": rate}
        if self._learner.local_steps == 1 and self._learner.labels:
            trial = partial(self._trial, DAMPED, server_rate=server_rate)
            rates[DAMPED] = search(rate, trial, self._workload.rates or RATES)
        variant = min(rates, key=lambda each: self._trial(each, rates[each], server_rate))
        rate = rates[variant]
        run = partial(self._fedavg, variant, split, rate, server_rate, seed)
        file = equal = run()
        if max(factors_of(self._members(split, seed))) > 1:
            file = self._best([equal, run(is_proportional=True)])
        settings = {"rate": rate, "server_rate": server_rate, "damped": variant == DAMPED}
        settings |= {"proportional": file != equal, "cached": self._is_cached}
        return self._result(file) | settings

    def _tuned(self, method: str) -> float:
        """The best rate on the validation data.

        The search resumes at the best recorded trial. FedAvg's first trial has pooled's rate.
        """
        rates, trial = self._workload.rates or RATES, partial(self._trial, method)
        trials = self._results.find(trial=method, workload=self._workload.name)
        if recorded := [rate for rate in rates if any(each["rate"] == rate for each in trials)]:
            first = min(recorded, key=trial)
        else:
            first = self._workload.first_rate if method == "pooled" else self._tuned("pooled")
        return search(first, trial, rates)

    def _trial(self, method: str, rate: float, server_rate: float = 1.0) -> tuple[float, float]:
        """The badness of a run on the validation data, which is measured only once."""
        key = {"trial": method, "workload": self._workload.name, "rate": rate}
        if method != "pooled":
            key |= {"server_rate": server_rate}
        if not self._results.find(**key):
            if method != "pooled":
                split = self._workload.hardest_split
                file = self._fedavg(method, split, rate, server_rate, TUNING_SEED)
            elif self._is_cached:
                file = self._pooled_cached(rate, TUNING_SEED)
            else:
                file = self._script(rate, TUNING_SEED)
            self._results.add(key | self._validated(file) | _costs(file))
        return self._badness(self._results.find(**key)[-1])

    def _best(self, files: Sequence[Path]) -> Path:
        return min(files, key=lambda file: self._badness(self._validated(file)))

    def _validated(self, file: Path) -> Result:
        scored = self._scored(file, "validation")
        value, loss = self._learner.value(scored), float(scored[:, 2].mean())
        if not math.isfinite(loss):
            return {"validation": None}
        return {"validation": round(value, 4), "validation_loss": round(loss, 4)}

    def _badness(self, trial: Result) -> tuple[float, float]:
        """The metric decides, and the loss breaks ties. A run that diverged is the worst."""
        if trial["validation"] is None:
            return math.inf, math.inf
        return self._learner.badness(trial["validation"]), trial["validation_loss"]

    def _result(self, file: Path) -> Result:
        figures = self._experiment.figures(self._scored(file, "test"))
        if not (recorded := _metadata(file).get("origin")):
            raise SystemExit(f"{file} does not record its commit and CPU; use a new --work folder")
        return figures | _costs(file) | dict(json.loads(recorded))

    def _script(
        self, rate: float, seed: int, name: str = "script", examples: Sequence[Example] = ()
    ) -> Path:
        """Run the ordinary script, by default on all data; returns the file with its weights."""
        file = self._experiment.work / f"{name}-{rate:g}-{seed}.safetensors"
        if not file.exists():
            kind = type(self._learner)
            job: dict[str, Any] = {"module": kind.__module__, "class": kind.__name__}
            job |= {"learner": asdict(self._learner), "rate": rate, "seed": seed}
            job |= {"origin": json.dumps(origin())}
            path = file.with_suffix(".json")
            path.write_text(json.dumps(job | {"examples": examples or self._experiment.data.train}))
            command = [sys.executable, "-m", "benchmarks.federated.pooled", str(path)]
            subprocess.run(command, check=True, cwd=ROOT)
        return file

    def _pooled_cached(self, rate: float, seed: int) -> Path:
        data = self._part("train")[0]

        def train(model: Any) -> int:
            trainer = Trainer(self._learner, model, data, rate=rate, seed=seed)
            trainer.train(trainer.steps)
            return 0

        return self._trained("pooled", rate, seed, train)

    def _fedavg(
        self,
        variant: str,
        split: str,
        rate: float,
        server_rate: float,
        seed: int,
        *,
        is_proportional: bool = False,
    ) -> Path:
        train = partial(
            fedavg,
            self._learner,
            clients=self._members(split, seed),
            rate=rate,
            server_rate=server_rate,
            seed=seed,
            is_damped=variant == DAMPED,
            is_proportional=is_proportional,
        )
        name = f"{variant}-{split}-{server_rate:g}" + ("-proportional" if is_proportional else "")
        return self._trained(name, rate, seed, train)

    def _trained(self, name: str, rate: float, seed: int, train: Callable[[Any], int]) -> Path:
        """Return the file with the weights of a run in this process. `train` returns bytes sent."""
        file = self._experiment.work / f"{name}-{rate:g}-{seed}.safetensors"
        if not file.exists():
            metadata, began = {"origin": json.dumps(origin())}, time.process_time()
            torch.manual_seed(seed)
            model = self._build()
            sent = train(model)
            spent = time.process_time() - began + self._part("train")[1]
            save_file(weights_of(model), file, metadata | {"cpu_s": str(spent), "bytes": str(sent)})
        return file

    def _members(self, split: str, seed: int) -> list[list[Tensors]]:
        train = self._part("train")[0]
        members = self._experiment.members(split, seed)
        return [[train[index] for index in each if index < len(train)] for each in members]

    def _part(self, name: str) -> tuple[list[Tensors], float]:
        """The encoded train, validation or test data, and the CPU seconds of its frozen layers."""
        if name not in self._parts:
            encoded = self._learner.encode(getattr(self._experiment.data, name))
            path = self._experiment.work / f"activations-{name}.safetensors"
            self._parts[name] = (
                cached(self._learner, encoded, path)
                if isinstance(self._learner, Encoder)
                else (encoded, 0.0)
            )
        return self._parts[name]

    def _scored(self, file: Path, part: str) -> Any:
        """The scored examples of a part of the data, which are kept beside the weights."""
        path = file.with_suffix(f".{part}")
        if not path.exists():
            set_weights(self._scorer, load_file(file))
            rows = self._learner.score(self._scorer, self._part(part)[0])
            save_file({"rows": torch.from_numpy(rows)}, path)
        return load_file(path)["rows"].numpy()

    @cached_property
    def _scorer(self) -> Any:
        return self._build()

    def _build(self) -> Any:
        model = self._learner.build()
        if self._is_cached:
            skip_frozen_layers(model)
        return model


def _metadata(file: Path) -> dict[str, str]:
    with safe_open(file, "pt") as weights:
        return dict(weights.metadata())


def _costs(file: Path) -> Result:
    costs = _metadata(file)
    return {"cpu_s": round(float(costs["cpu_s"]), 1), "bytes": int(costs.get("bytes", 0))}
