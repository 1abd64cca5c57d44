"""Batches of examples, sampled without replacement and grouped by length to reduce padding."""

from collections.abc import Callable, Iterator
from itertools import chain, count, islice

import numpy as np

# Examples are sorted within groups of at most this many batches.
GROUP_BATCHES = 32


def shuffled_batches(
    examples: int, size: int, length: Callable[[int], int], random: np.random.Generator
) -> Iterator[list[int]]:
    """Yield batches of `size` indices without end. Each epoch contains every index once."""
    for group in shuffled_groups(examples, size, random):
        group.sort(key=length)
        for index in random.permutation(len(group) // size):
            yield group[index * size : (index + 1) * size]


def shuffled_groups(examples: int, size: int, random: np.random.Generator) -> Iterator[list[int]]:
    """Yield the indices of shuffled epochs without end, several batches of `size` at a time."""
    epochs = chain.from_iterable(random.permutation(examples).tolist() for _ in count())
    batches = max(1, min(GROUP_BATCHES, examples // size))
    while True:
        yield [*islice(epochs, batches * size)]
