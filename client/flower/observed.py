"""What a ServerApp has done in one run of a trial, in little memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any

import numpy as np
from flwr.app import Array, Message
from numpy.typing import NDArray

from shoal.client.flower import records
from shoal.client.flower.means import have_same_arrays

MODEL = "model"
# The mean gives the same result if it explains all but this share of what different replies change.
UNEXPLAINED_MAX, ROUNDING = 0.01, 1e-5
# How many numbers remain of an array.
WIDTH = 61


class Observed:
    """All that a ServerApp sends and concludes, by names that say what it is."""

    def __init__(self) -> None:
        # The sets of messages that were answered, and whether the ServerApp then came to its end.
        self.steps, self.has_ended = 0, False
        # The sets that were for training, and those whose effect has been seen.
        self.rounds = self.covered = 0
        self.failure: Exception | None = None
        self._values: dict[str, NDArray[Any]] = {}
        self._sizes: dict[str, float] = {}
        self._last: dict[str, NDArray[Any]] = {}
        self._sketched: dict[str, tuple[bytes, NDArray[Any]]] = {}

    def add_messages(self, messages: Sequence[Message]) -> None:
        """Keep the next set of messages."""
        for at, each in enumerate(messages[:1] if have_same_arrays(messages) else messages):
            self.add_model(str(self.steps), records.arrays_in(each.content), at)
        for at, content in enumerate(each.content for each in messages):
            if at == 0 or content is not messages[0].content:
                for name, record in content.items():
                    if name not in content.array_records:
                        self.add_values(f"{self.steps} {at} {name}", record)

    def add_model(self, when: str, arrays: Iterable[tuple[str, Array]], at: int = 0) -> None:
        """Keep how each array has moved, since one round would vanish in the sum of many."""
        for key, each in arrays:
            # A model is usually sent twice, for evaluation and then for training.
            if key not in self._sketched or self._sketched[key][0] != each.data:
                self._sketched[key] = each.data, _sketch(records.values_of(each))
            array, sketch = f"{at} {key} {tuple(each.shape)}", self._sketched[key][1]
            last, name = self._last.get(array), f"{MODEL} {when} {array}"
            self._values[name] = sketch if last is None else sketch - last
            self._sizes[name], self._last[array] = _norm(sketch), sketch

    def add_values(self, where: str, values: Mapping[str, Any]) -> None:
        """Keep settings or metrics."""
        for key, each in values.items():
            sketch = self._values[f"{where} {key}"] = _sketch(_numbers(each))
            self._sizes[f"{where} {key}"] = _norm(sketch)

    def differences(self, other: Observed) -> set[str]:
        """Return the names of what is not exactly the same in another run."""
        return {name for name in self._values if self._distance(other, name)}

    def is_explained(self, by_mean: Observed, equal: Observed, ignored: set[str]) -> bool:
        """Whether the mean of this run's replies has had the same effect."""

        def allowed(name: str) -> float:
            change = self._distance(equal, name)
            share = UNEXPLAINED_MAX * change if change < np.inf else 0
            return ROUNDING * self._sizes[name] + share

        return (
            (self.steps, self.has_ended) == (by_mean.steps, by_mean.has_ended)
            and self._values.keys() == by_mean._values.keys()
            and all(self._distance(by_mean, it) <= allowed(it) for it in {*self._values} - ignored)
        )

    def _distance(self, other: Observed, name: str) -> float:
        theirs = other._values.get(name)
        return np.inf if theirs is None else _norm(self._values[name] - theirs)


def _norm(values: NDArray[Any]) -> float:
    return float(np.linalg.norm(values))


def _numbers(value: Any) -> NDArray[Any]:
    try:
        return np.asarray(value, np.float64)
    except (TypeError, ValueError):
        return np.frombuffer(repr(value).encode(), np.uint8)


@cache
def _factors(count: int) -> NDArray[Any]:
    rng = np.random.Generator(np.random.PCG64(0))
    return np.asarray(rng.choice([-1, 1], count) * rng.uniform(0.5, 1.5, count))


def _sketch(values: NDArray[Any]) -> NDArray[Any]:
    """Return random sums of an array's finite numbers. They are linear, and so keep distances."""
    rows, flat = values.size // WIDTH, values.reshape(-1)
    if not np.isfinite(flat).all():
        flat = np.nan_to_num(flat, posinf=0, neginf=0)
    # A power of two, so that arrays that grow do not fill the cache.
    factors = _factors(1 << rows.bit_length())[:rows]
    sketch: NDArray[Any] = np.einsum("r,rc->c", factors, flat[: rows * WIDTH].reshape(rows, WIDTH))
    sketch[: flat.size % WIDTH] += flat[rows * WIDTH :]
    return sketch
