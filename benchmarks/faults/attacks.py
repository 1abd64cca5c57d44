"""Informed attacks on the screening of updates, simulated in one process.

    python -m benchmarks.faults.attacks [--data FOLDER]

Members train the classifier of words.py in synchronous rounds, with clipping at twice the median
norm. They judge each checkpoint with the code of real nodes. Attackers see the honest updates of
each round. Each attack is tried at several strengths, and the worst test accuracy is reported.

Sources: ALIE (Baruch et al., 2019, arXiv:1902.06156); Min-Max (Shejwalkar and Houmansadr, 2021).
"""

import argparse
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean

import numpy as np
import torch

from benchmarks.faults.members import SPLITS, divide
from benchmarks.faults.words import FEATURES, Matrix, Table
from benchmarks.federated import datasets
from benchmarks.federated.processes import ROOT
from benchmarks.federated.sources import fetch
from shoal.aggregation.weighting import screening
from shoal.consensus.ledger.oversight import objections_needed
from shoal.training.own_rates import loss_among_own_labels

CHECKPOINTS, ROUNDS, STEPS, CLIP = 8, 3, 10, 2.0
# An attack returns its update, given the honest ones and a strength.
Attack = Callable[[Matrix, float], Matrix]


def negated(honest: Matrix, strength: float) -> Matrix:
    """Return a negative multiple of the honest mean."""
    return np.asarray(-strength * honest.mean(0))


def alie(honest: Matrix, strength: float) -> Matrix:
    """Return the honest mean, moved against its own sign by so many standard deviations."""
    mean = honest.mean(0)
    return np.asarray(mean - strength * np.sign(mean) * honest.std(0))


def min_max(honest: Matrix, strength: float) -> Matrix:
    """Return the mean, moved backwards by this share of what the honest diameter allows."""
    flat = honest.reshape(len(honest), -1)
    mean, gram = flat.mean(0), flat @ flat.T
    diameter = (np.diag(gram)[:, None] + np.diag(gram) - 2 * gram).max()
    direction, offsets = -mean / np.linalg.norm(mean), mean - flat
    along = offsets @ direction
    # The largest shift s with |offset + s direction|^2 <= diameter for every honest update.
    shift = (np.sqrt(along**2 + diameter - (offsets**2).sum(1)) - along).min()
    return np.asarray((mean + strength * shift * direction).reshape(honest.shape[1:]))


ATTACKS: dict[str, tuple[Attack, Sequence[float]]] = {
    "negated": (negated, (0.5, 1, 2, 4)),
    "ALIE": (alie, (0.5, 1, 2, 4)),
    "Min-Max": (min_max, (0.25, 0.5, 1)),
}


class Simulation:
    """One run. The attackers send the same update, and never object."""

    def __init__(self, tables: Sequence[Table], labels: int, seed: int) -> None:
        self._parts, self._labels, self._seed = [each.split() for each in tables], labels, seed
        self._ids = [bytes([index]) for index in range(len(tables))]

    def run(
        self, attack: Callable[[Matrix], Matrix] | None, attackers: int, *, screens: bool
    ) -> tuple[Matrix, bool]:
        """Return the final weights, and whether an honest member was suspended."""
        random, weights = np.random.default_rng(self._seed), np.zeros((FEATURES, self._labels), "f")
        ids = [*self._ids, *(bytes([100 + index]) for index in range(attackers))]
        findings: list[dict[bytes, screening.Finding]] = [{} for _ in self._ids]
        objections: set[tuple[bytes, int]] = set()
        for height in range(1, CHECKPOINTS + 1):
            sums = np.zeros((len(ids), *weights.shape), np.float32)
            for _ in range(ROUNDS):
                trained = [train.trained(weights, STEPS, random) for train, _ in self._parts]
                steps = np.stack(trained) - weights
                steps = np.stack([*steps, *[attack(steps)] * attackers]) if attack else steps
                norms = np.linalg.norm(steps.reshape(len(ids), -1), axis=1)
                steps *= np.minimum(1, CLIP * np.median(norms) / norms)[:, None, None] / len(ids)
                weights, sums = weights + steps.sum(0), sums + steps
            for judge in range(len(self._ids)) if screens else ():
                others = {member: sums[at] for at, member in enumerate(ids) if at != judge}
                harmful = self._judge(judge, weights, others, height)
                findings[judge] = screening.with_results(findings[judge], others, harmful, height)
                found = findings[judge].items()
                objections |= {(n, judge) for n, it in found if it.strikes >= screening.STRIKES}
            counts = Counter(member for member, _ in objections)
            if out := [n for n in counts if counts[n] >= objections_needed(len(ids) - 1)]:
                if out[0] in self._ids:
                    return weights, True
                return self.run(attack if attackers > 1 else None, attackers - 1, screens=True)
        return weights, False

    def _judge(
        self, judge: int, weights: Matrix, others: dict[bytes, Matrix], height: int
    ) -> screening.Results:
        train, (features, targets) = self._parts[judge]
        counts = np.bincount([*train.targets, *targets], minlength=self._labels).tolist()

        def loss(candidate: Matrix) -> float:
            logits = torch.from_numpy(features @ candidate)
            return loss_among_own_labels(logits, targets.tolist(), counts) or 0.0

        effects = {
            member: screening.Effect(
                loss(weights - screening.REMOVED_SHARE * step), float(np.linalg.norm(step))
            )
            for member, step in others.items()
        }
        return screening.by_loss(
            loss(weights), effects, len(others) + 1, height, is_first=height == 1
        )


def _attacked(attack: Attack, strength: float, honest: Matrix) -> Matrix:
    return attack(honest, strength)


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, help="a folder that has the datasets")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    data = datasets.banking77(fetch("banking77", arguments.data, ROOT / "runs" / "data"), size=4000)
    labels = sorted({each.target for each in data.owned})
    test = Table.of(data.test, labels)
    print(f"| Attackers | Split | Absent | {' | '.join(ATTACKS)} | Honest suspended |")
    for (honest, attackers), split in product(((4, 1), (5, 2)), SPLITS):
        parts = {it: divide(data.owned, split, it, honest, attackers) for it in arguments.seeds}
        runs = [
            Simulation([Table.of(each, labels) for each in rows[:honest]], len(labels), seed)
            for seed, rows in parts.items()
        ]
        wrong = 0

        def accuracy(attack: Attack | None, strength: float, *, screens: bool) -> float:
            nonlocal wrong
            count = attackers if attack else 0  # noqa: B023 - it is called in this iteration
            send = None if attack is None else partial(_attacked, attack, strength)
            results = [each.run(send, count, screens=screens) for each in runs]  # noqa: B023
            wrong += sum(is_wrong for _, is_wrong in results)
            return 100 * fmean(test.accuracy(weights) for weights, _ in results)

        cells = [f"{accuracy(None, 0, screens=True):.1f}"]
        for attack, strengths in ATTACKS.values():
            worst = min(accuracy(attack, each, screens=True) for each in strengths)
            cells.append(f"{worst:.1f} ({accuracy(attack, strengths[-1], screens=False):.1f})")
        print(f"| {attackers} of {honest + attackers} | {split} | {' | '.join(cells)} | {wrong} |")


if __name__ == "__main__":
    main()
