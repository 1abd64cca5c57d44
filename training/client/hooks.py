"""Hooks on a user's module that copies of the module do not inherit."""

from collections.abc import Callable
from typing import Any


class Hook:
    """Calls a function. It does nothing in a copy made by `copy.deepcopy` or `pickle`.

    Programs copy their model to average it or to keep the best one. A bound method as the hook
    would be copied together with its object, and therefore with the connection to the node.
    """

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function

    def __call__(self, *args: Any) -> None:
        if self._function is not None:
            self._function(*args)

    def __reduce__(self) -> tuple[type["Hook"], tuple[()]]:
        return Hook, ()
