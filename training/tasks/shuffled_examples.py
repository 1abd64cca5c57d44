"""Batches of examples, sampled without replacement and grouped by length to reduce padding.

The order depends on the seed and on the round of the first batch. A restarted node therefore begins
a new epoch instead of repeating the start of the previous one.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import chain, count, islice
from typing import Any, cast

import numpy as np

from shoal.training.data.examples import Example
from shoal.training.tasks.model import KindTask
from shoal.training.user.task_workload import Examples

# Examples are sorted within groups of at most this many batches.
GROUP_BATCHES = 32


def shuffled_batches(
    examples: int, size: int, length: Callable[[int], int], random: np.random.Generator
) -> Iterator[list[int]]:
    """Yield batches of `size` indices without end. Each epoch contains every index once."""
    epochs = chain.from_iterable(random.permutation(examples).tolist() for _ in count())
    batches = max(1, min(GROUP_BATCHES, examples // size))
    while True:
        group = sorted(islice(epochs, batches * size), key=length)
        for index in random.permutation(batches):
            yield group[index * size : (index + 1) * size]


class ShuffledExamples:
    """The training split of a built-in task, as an endless series of batches."""

    def __init__(self, examples: Examples) -> None:
        assert isinstance(examples.task, KindTask), "user tasks choose their own batches"
        self._examples, self._kind = examples, examples.task.kind
        self.train = cast(Sequence[Example], examples.train)
        self._batches: Iterator[list[int]] | None = None

    def batch(self, *, seed: int, round: int, step: int, batch: int, sequence: int) -> Any:
        """Return the next batch. Only the first call uses `seed`, `round` and `batch`."""
        if self._batches is None:
            random = np.random.default_rng((seed, round))
            self._batches = shuffled_batches(len(self.train), batch, cache(self._length), random)
        return self._examples.training_batch(next(self._batches))

    def _length(self, index: int) -> int:
        # Images and audio are resized or padded to one shape, so only text has a length.
        text = self.train[index].inputs
        return len(self._kind.processor.tokenize(text)) if isinstance(text, str) else 0
