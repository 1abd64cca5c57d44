"""What a mesh promises for each record of its members, as differential privacy: its settings.

All members agree on them when the mesh is founded, and none can change them later.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Self

from shoal.training.errors import TrainingError
from shoal.training.model_config import KIND, is_masked_lm
from shoal.training.task_name import TaskName

EXAMPLES, NONE = "examples", "none"
CLEAR, MASKED = "clear", "masked"
# Of training/kinds: those whose loss is that of each example by itself, with few values to train.
KINDS = ("text-classification", "image-classification")
# What each member says of the amount of its text, since the real one depends on its records. So all
# have the same weight.
SHARD_TOKENS = 1 << 20
# Ranges, both ends included; integers where both ends are.
RANGES: dict[str, tuple[float, float]] = {
    "epsilon": (0.01, 100.0),
    # Below it the accountant finds every epsilon infinite.
    "delta": (1e-14, 0.01),
    "clip": (1e-6, 1e6),
    "lot": (1, 1 << 20),
    "steps": (1, 10_000_000),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Privacy:
    """What is promised. With the mode "examples" others learn at most epsilon about any one record,
    except with probability delta; with masked sums only what several members say together."""

    mode: str = EXAMPLES
    """what differential privacy protects: examples, each record of a member; none, nothing"""
    aggregation: str = CLEAR
    """clear: members see each other's updates; masked: only the sum of several"""
    epsilon: float = 8.0
    """the most that a member may spend; a smaller one protects more and teaches less"""
    delta: float = 1e-5
    """probability with which the promise may fail; below 1 / the number of records"""
    clip: float = 1.0
    """largest norm of the gradient of a record; longer ones are shortened to it"""
    lot: int = 256
    """records that a step learns from, on average"""
    steps: int = 1000
    """steps of each member for which epsilon lasts"""

    @classmethod
    def from_json(cls, content: object) -> Self:
        """Parse untrusted JSON, in which each setting is optional; raises TrainingError."""
        if not isinstance(content, Mapping):
            raise TrainingError("privacy must be a table of settings")
        known = [field.name for field in fields(cls)]
        if unknown := sorted(map(str, content.keys() - set(known))):
            raise TrainingError(f"privacy has no setting {unknown[0]:.60}, only {', '.join(known)}")
        found = cls(**content)
        for name, words in (("mode", (EXAMPLES, NONE)), ("aggregation", (CLEAR, MASKED))):
            if getattr(found, name) not in words:
                raise TrainingError(
                    f'{name} is "{words[0]}" or "{words[1]}", not {getattr(found, name)!r:.60}'
                )
        if (found.mode, found.aggregation) == (NONE, CLEAR):
            raise TrainingError('mode "none" promises something only with aggregation "masked"')
        for name, (low, high) in RANGES.items():
            value = getattr(found, name)
            kind = int if isinstance(low, int) and isinstance(high, int) else (int, float)
            if isinstance(value, bool) or not isinstance(value, kind) or not low <= value <= high:
                whole = "a whole number " if kind is int else ""
                raise TrainingError(
                    f"{name} must be {whole}from {low:g} to {high:g}, not {value!r:.60}"
                )
        return found

    @property
    def has_budget(self) -> bool:
        """Whether members spend a budget of differential privacy."""
        return self.mode == EXAMPLES

    @property
    def promise(self) -> str:
        """What a mesh promises, as a sentence."""
        sums = "members see only the sum of three updates or more" if self.masked_sums else ""
        if not self.has_budget:
            return sums
        budget = (
            f"others learn at most epsilon {self.epsilon:g} (delta {self.delta:g}) of any one "
            f"record; that lasts for {self.steps:,} steps from {self.lot} records each"
        )
        return f"{budget}; {sums}" if sums else budget

    @property
    def masked_sums(self) -> bool:
        """Whether members see only sums of each other's updates."""
        return self.aggregation == MASKED

    def to_json(self) -> dict[str, Any]:
        """Return the JSON that `from_json` reads."""
        return asdict(self)


def require_private(model: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
    """Raise TrainingError for what cannot be trained by the gradients of single records.

    model: its configuration. settings: of a node, by dotted name.
    """
    for is_set, what in (
        (TaskName.of(model) is not None, "a task"),
        (model.get(KIND) not in (None, *KINDS), model.get(KIND)),
        (KIND not in model and is_masked_lm(model), "a masked model"),
        (settings.get("train.processes", 1) != 1, "processes under [train]"),
        (settings.get("train.activation_checkpointing"), "activation_checkpointing under [train]"),
        (settings.get("train.compile"), "compile under [train]"),
    ):
        if is_set:
            raise TrainingError(
                f"{what} cannot be combined with [privacy], which needs the gradient of each "
                "record by itself"
            )


def coarse(count: int) -> int:
    """Round a number up to three binary digits, so that nobody can count single records."""
    unit: int = 1 << max(0, math.frexp(count)[1] - 3)
    return -(-count // unit) * unit
