"""Queries, and generators that compute a value from the sums of the sites' answers.

A *question* is a function from a site's data and JSON arguments to a vector of integers. Each file
keeps its questions next to the generators that ask them, and lists them in QUESTIONS.
"""

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from shoal.analysis.errors import AnalysisError
from shoal.analysis.json_form import JsonForm

LENGTH_MAX = 1 << 19
# Each value of an answer has a smaller magnitude, so the sums of SITES_MAX sites fit into int64.
MAGNITUDE_LIMIT = 1 << 52
SITES_MAX = 1024
Integers = NDArray[np.int64]
Floats = NDArray[np.float64]
T = TypeVar("T")
U = TypeVar("U")


@dataclass(frozen=True)
class Question(JsonForm):
    """A call of one of the functions in QUESTIONS, and the length of its answer."""

    name: str
    length: int
    arguments: dict[str, Any]


@dataclass(frozen=True)
class Query(JsonForm):
    """The questions whose answers are concatenated and summed in one step."""

    questions: tuple[Question, ...]

    def __post_init__(self) -> None:
        if self.length > LENGTH_MAX:
            raise AnalysisError(
                f"the analysis needs a sum of more than {LENGTH_MAX:,} values; use fewer columns "
                "or groups, or round survival times with a time step"
            )

    @property
    def length(self) -> int:
        """The number of values in a site's answer."""
        return sum(each.length for each in self.questions)


Steps = Generator[Query, Integers, T]


def ask(question: Callable[..., Integers], length: int, /, **arguments: Any) -> Steps[Integers]:
    """Return the sum of all sites' answers to a question."""
    return (yield Query((Question(question.__name__, length, arguments),)))


def known(value: T) -> Steps[T]:
    """Return a value without asking anything."""
    yield from ()
    return value


def together(branches: Iterable[Steps[T]]) -> Steps[list[T]]:
    """Run independent generators side by side, so that they share their sums."""
    running = [*branches]
    results: dict[int, T] = {}
    replies: dict[int, Any] = dict.fromkeys(range(len(running)))
    while True:
        queries = {}
        for index, reply in replies.items():
            try:
                queries[index] = running[index].send(reply)
            except StopIteration as end:
                results[index] = end.value
        if not queries:
            return [results[index] for index in range(len(running))]
        sums = yield Query(tuple(each for query in queries.values() for each in query.questions))
        ends = np.cumsum([query.length for query in queries.values()])
        replies = dict(zip(queries, np.split(sums, ends[:-1]), strict=True))


def both(first: Steps[T], second: Steps[U]) -> Steps[tuple[T, U]]:
    """Run two generators with different types of results side by side."""
    branches: list[Steps[Any]] = [first, second]
    one, other = yield from together(branches)
    return one, other


def integers(*parts: Any) -> Integers:
    """Concatenate numbers and arrays into an answer."""
    return np.concatenate([np.asarray(part, np.int64).ravel() for part in parts])


def one_hot(index: int, length: int, value: int = 1) -> Integers:
    """Return zeros with one value. At a site's own place, the sum attributes it to that site."""
    return np.where(np.arange(length) == index, value, 0).astype(np.int64)
