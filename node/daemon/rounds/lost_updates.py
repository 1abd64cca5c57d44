"""Tells the user when updates are refused, or mostly clipped away."""

from collections.abc import Iterable

from shoal.aggregation.weighting.basis import MIXED
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.trainer import TrainerProcess

# An update is mostly clipped away if less than this share of its norm is left.
KEPT_MIN = 0.5
# After this many refusals in a row, a program gets an error, since none of its training counts.
REFUSALS_MAX = 3
PROBLEMS_MAX = 8
ADVICE = "lower the learning rate, scale the data, or create a mesh with the strategy fedavg"


class LostUpdates:
    """Counts them, and warns about the first, second, fourth and so on."""

    def __init__(self, trainer: TrainerProcess, facts: RoundFacts) -> None:
        self._trainer, self._facts = trainer, facts
        self._refused = self._in_a_row = self._clipped = 0

    def warn(self, text: str, *, is_fatal: bool = False) -> None:
        """Tell the user now, and again in the run's result."""
        if len(self._facts.problems) < PROBLEMS_MAX:
            self._facts.problems[text] = None
        self._trainer.warn(text, is_fatal=is_fatal)

    def closed(self, problems: Iterable[str], basis: int) -> None:
        """An exact round has had these problems. `basis` is that of this node's weight."""
        outranking = [text for other, text in MIXED.items() if 0 < basis < other]
        for text in problems:
            self.warn(text, is_fatal=text in outranking)

    def refused(self, why: str) -> None:
        """The node has discarded an update, because its peers would not accept it."""
        self._refused, self._in_a_row = self._refused + 1, self._in_a_row + 1
        is_fatal = self._in_a_row >= REFUSALS_MAX
        if is_fatal or self._refused.bit_count() == 1:
            text = f"an update was refused and discarded: {why}; {ADVICE}"
            self.warn(text, is_fatal=is_fatal)

    def published(self, kept: float) -> None:
        """`kept` is the share of a published update's norm that clipping leaves."""
        self._in_a_row = 0
        # The clipping radius of Shoal's own training follows from its learning rate.
        if kept < KEPT_MIN and self._trainer.ready.get("is_program"):
            self._clipped += 1
            if self._clipped.bit_count() == 1:
                self.warn(
                    "an update was mostly clipped away, because it was far larger than this mesh "
                    f"expects; if this continues, {ADVICE}"
                )
