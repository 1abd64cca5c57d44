"""Three ways to divide Banking77 among sites."""

import csv
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.federated.datasets import Example

SPLITS = ("three", "skewed", "recoded")
SKEWED_SIZES, CONCENTRATION, RECODED = (1500, 800, 500, 300, 200, 100), 0.3, 15


class Site(NamedTuple):
    """A site's rows, the expected share of each intent among them, and its label for each."""

    rows: list[Example]
    shares: dict[str, float]
    labels: dict[str, str]

    def write(self, path: Path) -> None:
        """Write the rows as the site labels them."""
        with path.open("w", encoding="utf-8", newline="") as file:
            rows = ((each.input, self.labels[each.target]) for each in self.rows)
            csv.writer(file).writerows([("text", "label"), *rows])


def divide(examples: Sequence[Example], split: str, seed: int) -> list[Site]:
    """Draw each site's rows without replacement."""
    random, pools = np.random.default_rng(seed), defaultdict[str, list[Example]](list)
    for index in random.permutation(len(examples)).tolist():
        pools[examples[index].target].append(examples[index])
    intents = [str(each) for each in random.permutation(sorted(pools))]
    sizes: Sequence[int]
    wanted: NDArray[Any]
    if split == "three":
        intents, sizes = intents[:24], (456,) * 3
        wanted = np.array([[first <= n < first + 12 for n in range(24)] for first in (0, 6, 12)])
    elif split == "skewed":
        sizes = SKEWED_SIZES
        wanted = random.dirichlet(np.full(len(intents), CONCENTRATION), len(sizes))
    else:
        sizes, wanted = (1000,) * 4, np.ones((4, len(intents)))
    rows, expected = [list[Example]() for _ in sizes], np.zeros(wanted.shape)
    for site in random.permutation(np.repeat(range(len(sizes)), sizes)):
        # The sites use up some intents.
        chances = wanted[site] * np.array([float(bool(pools[each])) for each in intents])
        chances /= chances.sum()
        expected[site] += chances / sizes[site]
        rows[site].append(pools[intents[random.choice(len(intents), p=chances)]].pop())
    labels = [dict(zip(intents, intents, strict=True)) for _ in sizes]
    if split == "recoded":
        labels[-1] |= {intents[n]: intents[(n + 1) % RECODED] for n in range(RECODED)}
    shares = (dict(zip(intents, each.tolist(), strict=True)) for each in expected)
    return [Site(*each) for each in zip(rows, shares, labels, strict=True)]
