"""An early checkpoint after a finite run has been extended.

The clipping radii come from the previous checkpoint's deltas, which are tiny at the end of a
learning rate schedule. They would clip away nearly all progress until the next checkpoint.
"""

from collections.abc import Iterable

from shoal.recipe.run_plan import Span

# The pending deltas of each member that are enough to measure new radii.
DELTAS = 2


class Resumption:
    """Tracks whether the radii are still those from before the run's length changed."""

    def __init__(self) -> None:
        self._span: Span | None = None
        self._is_waiting = False
        self._due_height: int | None = None

    def is_due(self, span: Span, height: int, pending: Iterable[int]) -> bool:
        """`pending` has the number of pending deltas of each member that is expected to train."""
        if self._span is not None and span.end > self._span.end and height:
            self._is_waiting, self._due_height = True, None
        self._span = span
        if self._is_waiting and min(pending, default=0) >= DELTAS:
            self._is_waiting, self._due_height = False, height
        return self._due_height == height
