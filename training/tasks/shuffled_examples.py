"""Batches of examples, sampled without replacement and grouped by length to reduce padding."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, count, islice

import numpy as np

from shoal.training.data.stratified import stratified_order

# Examples are sorted within groups of at most this many batches.
GROUP_BATCHES = 32
# Sorting undoes the stratification within a group, so stratified groups are smaller.
STRATIFIED_BATCHES = 8


def shuffled_batches(
    examples: int,
    size: int,
    length: Callable[[int], int],
    random: np.random.Generator,
    labels: Sequence[str] = (),
) -> Iterator[list[int]]:
    """Yield batches of `size` indices without end. Each epoch contains every index once.

    Given the examples' `labels`, each label is spread evenly over an epoch.
    """
    for group in shuffled_groups(examples, size, random, labels):
        group.sort(key=length)
        for index in random.permutation(len(group) // size):
            yield group[index * size : (index + 1) * size]


def shuffled_groups(
    examples: int, size: int, random: np.random.Generator, labels: Sequence[str] = ()
) -> Iterator[list[int]]:
    """Yield the indices of shuffled epochs without end, several batches of `size` at a time."""
    numbers: dict[str, int] = {}
    strata = np.array([numbers.setdefault(each, len(numbers)) for each in labels])
    orders = (
        stratified_order(strata, random) if labels else random.permutation(examples)
        for _ in count()
    )
    epochs = chain.from_iterable(each.tolist() for each in orders)
    batches = max(1, min(STRATIFIED_BATCHES if labels else GROUP_BATCHES, examples // size))
    while True:
        yield [*islice(epochs, batches * size)]
