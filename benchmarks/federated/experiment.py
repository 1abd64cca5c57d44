"""A workload with its data loaded: the members' shares, and the figures of a scored model."""

import math
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.federated.datasets import Data
from benchmarks.federated.rows import (
    MEMBERS,
    SMALL_FIRST,
    SMALL_SHARE,
    UNEQUAL_BY_GROUP,
    Workload,
)
from shoal.training.data.partition import group_indices, partition, whole_groups


class Experiment:
    """What all methods share. `work` holds this workload's files, and `size` counts the members."""

    def __init__(self, workload: Workload, data: Data, work: Path, size: int = MEMBERS) -> None:
        self.workload, self.data, self.work, self.size = workload, data, work, size
        self.learner = replace(workload.learner, labels=workload.learner.labels_in(data.owned))
        work.mkdir(parents=True, exist_ok=True)

    def members(self, split: str, seed: int) -> list[list[int]]:
        """Return each member's indices into `data.owned`."""
        groups = [each.group for each in self.data.owned]
        random = np.random.default_rng(seed)
        if split == UNEQUAL_BY_GROUP:
            shares = [1 / rank**2 for rank in range(1, self.size + 1)]
            return [*map(sorted, whole_groups(group_indices(groups), shares, random))]
        if split != SMALL_FIRST:
            return partition(groups, self.size, split, seed)
        order = random.permutation(len(groups))
        first, rest = np.split(order, [math.ceil(SMALL_SHARE * len(groups))])
        return [sorted(each.tolist()) for each in (first, *np.array_split(rest, self.size - 1))]

    def figures(self, scored: np.ndarray, split: str, seed: int) -> dict[str, float]:
        """Return the test metric, and that of the member whom the model serves worst.

        For a member, a test example weighs as much as the share of its group that the member owns.
        """
        groups = [each.group for each in self.data.owned]
        totals, values = Counter(groups), []
        for indices in self.members(split, seed):
            own = Counter(groups[index] for index in indices)
            weights = [own[each.group] / max(1, totals[each.group]) for each in self.data.test]
            values.append(self.learner.value(scored, np.array(weights)))
        worst = max(values, key=self.learner.badness)
        return {
            "value": round(self.learner.value(scored), 4),
            "worst_member": round(worst, 4),
        }
