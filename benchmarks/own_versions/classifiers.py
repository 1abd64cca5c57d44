"""Alone, shared and own versions of MiniLM on Banking77, scored on its test set."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

import shoal
from benchmarks.federated.datasets import Data, Example
from benchmarks.own_versions.nodes import JOB, nodes_in, train
from benchmarks.own_versions.splits import divide
from shoal.node.storage.own_versions import shared_model
from shoal.serving.open_model import open_checkpoint
from shoal.training.data.examples import Example as Row
from shoal.training.scores import batched
from shoal.training.tasks.model import BuiltinModel
from shoal.training.tasks.own_output import sample_of

MODEL, BATCH = "hub:sentence-transformers/all-MiniLM-L6-v2", 64


class Tester:
    """Predicts the test set with the models of one job, whose frozen layers run only once."""

    def __init__(self, job: Path, test: Sequence[Example]) -> None:
        workload, module = open_checkpoint(shared_model(job), None)
        model = workload.scorer(module, torch.device("cpu"))
        assert isinstance(model, BuiltinModel)
        self._model = model
        labels = self._model.task.labels
        self.test = [each for each in test if each.target in labels]
        # In this order, `sample_of` leaves the rows as they are.
        self.test.sort(key=lambda each: len(each.input))
        self._rows = [Row(each.input, each.target, Path(), 0) for each in self.test]
        extremes = [self._rows[0], self._rows[-1]]
        self._model.cache_activations(extremes, None)
        self._model.skip_unread_tokens(extremes)
        self._features = torch.empty(0)

    def predictions(self, module: Any) -> list[str]:
        """Return a model's label for each example."""
        before, now = (each.base_model.state_dict() for each in (self._model.module, module))
        is_same = all(torch.equal(before[name], each) for name, each in now.items())
        if not (is_same and len(self._features)):
            self._model.module.load_state_dict(module.state_dict())
            samples = (sample_of(self._model, each) for each in batched(self._rows, BATCH))
            self._features = torch.cat([each.features for each in samples])
        logits = module.classifier(self._features)
        return [self._model.task.labels[each] for each in logits.argmax(1)]


def measure(data: Data, split: str, seed: int, place: Path) -> Iterator[dict[str, Any]]:
    """Yield each site's figures. A job that has finished in `place` is not run again."""
    sites, times = divide(data.owned, split, seed), place / "cpu.json"
    if not times.exists():
        place.mkdir(parents=True)
        for index, site in enumerate(sites):
            site.write(place / f"site{index}.csv")
        options = {"model": MODEL, "labels": sorted(sites[0].labels)}
        totals = train(place, "site{index}.csv", len(sites), **options)
        spent = [shoal.adapt(each / "jobs" / JOB)["cpu_s"] for each in nodes_in(place)]
        times.write_text(
            json.dumps([[all_s - own_s, own_s] for all_s, own_s in zip(totals, spent, strict=True)])
        )
    jobs = [each / "jobs" / JOB for each in nodes_in(place)]
    tester = Tester(jobs[0], data.test)
    shared, counts = (
        tester.predictions(shoal.load(jobs[0])),
        Counter(it.target for it in tester.test),
    )
    own = [tester.predictions(shoal.load(each, own=True)) for each in jobs]
    for index, (site, job) in enumerate(zip(sites, jobs, strict=True)):
        found = {"shared": shared, "own": own[index]}
        how = shoal.adapt(job, alone=True)["text"]
        found["alone"] = tester.predictions(shoal.load(job, alone=True))
        labels = np.array([site.labels[each.target] for each in tester.test])
        weights = np.array([site.shares[it.target] / counts[it.target] for it in tester.test])
        is_right = {name: 100.0 * (np.array(each) == labels) for name, each in found.items()}
        accuracies = {name: float(weights @ each) for name, each in is_right.items()}
        gaps = is_right["own"] - is_right[max("alone", "shared", key=accuracies.__getitem__)]
        error = float(np.linalg.norm(weights * (gaps - weights @ gaps)))
        job_s, own_s = json.loads(times.read_text())[index]
        about = {"split": split, "seed": seed, "site": index, "rows": len(site.rows), "how": how}
        yield about | accuracies | {"error": error, "job_s": job_s, "own_s": own_s}
