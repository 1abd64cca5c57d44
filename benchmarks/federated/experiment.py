"""A workload with its data loaded: the members' shares, and the figures of a scored model."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.federated.datasets import Data
from benchmarks.federated.rows import MEMBERS, Workload
from shoal.training.data.partition import partition


class Experiment:
    """What all methods share. `work` holds this workload's files."""

    def __init__(self, workload: Workload, data: Data, work: Path) -> None:
        self.workload, self.data, self.work = workload, data, work
        self.learner = replace(workload.learner, labels=workload.learner.labels_in(data.owned))
        work.mkdir(parents=True, exist_ok=True)

    def members(self, split: str, seed: int) -> list[list[int]]:
        """Return each member's indices into `data.owned`."""
        return partition([each.group for each in self.data.owned], MEMBERS, split, seed)

    def figures(self, scored: np.ndarray) -> dict[str, Any]:
        """Return the metric of the scored test examples, and its standard error."""
        return {
            "value": round(self.learner.value(scored), 4),
            "standard_error": round(self.learner.standard_error(scored), 4),
            **self.learner.details(scored),
        }
