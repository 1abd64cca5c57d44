"""Caches results that several members in one process have in common.

If a state depends only on an earlier one and a *set* of messages, members with the same earlier
object and the same set get the same new object. A daemon has one member and gains nothing; a
simulation of a thousand members holds one model instead of a thousand equal ones.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

T = TypeVar("T")
CACHE_SIZE = 32


class Shared(Generic[T]):
    """A cache of the latest results of `of`."""

    def __init__(self) -> None:
        self._results: OrderedDict[tuple[int, Hashable], tuple[object, T]] = OrderedDict()

    def of(self, before: object, messages: Hashable, work: Callable[[], T]) -> T:
        """`work()`, or its cached result for the same object `before` and equal `messages`."""
        key = (id(before), messages)
        if key not in self._results:
            # Keeping `before` alive ensures that no other object gets its id.
            self._results[key] = (before, work())
            if len(self._results) > CACHE_SIZE:
                self._results.popitem(last=False)
        return self._results[key][1]
