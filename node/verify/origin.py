"""The earlier training that a mesh's initial weights include, and what it means for privacy.

The creator of a mesh records this history in the genesis. The mesh id then fixes it, but nobody
else can check that it is complete.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any

from shoal.node.common.errors import one_line

# What was taken from a mesh. All but the last follow from its updates alone.
CHECKPOINT, AVERAGE, LOCAL, COMPRESSED = FORMS = ("checkpoint", "average", "local", "compressed")
SHOWN_MAX, TEXT_MAX = 8, 64
# An export has no genesis, and keeps its history in this file.
HISTORY_FILE = "shoal_origin.json"

# An epsilon and a delta.
Guarantee = tuple[float, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ancestor:
    """One earlier run. `epsilon` is 0 if it had no differential privacy, or if that is unknown."""

    mesh: str
    height: int = 0
    root: str = ""
    form: str = CHECKPOINT
    job: str = ""
    dataset: str = ""
    epsilon: float = 0.0
    delta: float = 0.0

    def __str__(self) -> str:
        checkpoint, run = f"checkpoint {self.height}", f"mesh {self.mesh[:12]}"
        what = {
            CHECKPOINT: checkpoint,
            AVERAGE: f"an average up to {checkpoint}",
            LOCAL: "a member's local model",
            COMPRESSED: f"a compressed copy of {checkpoint}",
        }[self.form]
        run = f"job {self.job} on dataset {self.dataset} ({run})" if self.job else run
        return one_line(f"{what} of {run}")


# The parent comes first.
Origin = tuple[Ancestor, ...]


def parse_origin(content: Any) -> Origin:
    """Parse untrusted JSON; raises ValueError or TypeError."""
    origin = tuple(Ancestor(**each) for each in content)
    for each in origin:
        values = [(getattr(each, it.name), it.type) for it in fields(each)]
        if (
            any(type(value) is not kind for value, kind in values)
            or any(len(value) > TEXT_MAX for value, kind in values if kind is str)
            or each.form not in FORMS
            or not (0 <= each.epsilon <= 100 and 0 <= each.delta < 1 and 0 <= each.height < 2**64)
        ):
            raise ValueError("the model's origin has an invalid entry")
    return origin


def guarantee_of(own: Guarantee | None, origin: Sequence[Ancestor]) -> Guarantee | None:
    """Return what holds for a model after a run with the guarantee `own`; None if nothing does.

    Any record may have been in every run, so the budgets add up.
    """
    if own is None or not all(each.epsilon for each in origin):
        return None
    epsilons, deltas = zip(own, *((each.epsilon, each.delta) for each in origin), strict=True)
    return math.fsum(epsilons), math.fsum(deltas)


def origin_lines(origin: Sequence[Ancestor]) -> list[str]:
    """Return one phrase for each of the newest ancestors."""
    lines = [
        f"{'which started' if number else 'started'} from {each}, "
        + (f"with epsilon {each.epsilon:g}" if each.epsilon else "with no privacy guarantee")
        for number, each in enumerate(origin[:SHOWN_MAX])
    ]
    if len(origin) > SHOWN_MAX:
        lines.append(f"and {len(origin) - SHOWN_MAX} earlier runs")
    return lines


def history_caveat(own: Guarantee | None, origin: Sequence[Ancestor]) -> str:
    """Return what the history changes about a run's guarantee, or ""."""
    if own is None or not origin:
        return ""
    if total := guarantee_of(own, origin):
        return (
            f"with the runs that it started from, the model has epsilon {total[0]:g} (delta "
            f"{total[1]:g}), of which this run adds {own[0]:g}"
        )
    unprotected = next(each for each in origin if not each.epsilon)
    return (
        f"the model has no privacy guarantee, because DP-SGD in this run does not cover "
        f"{unprotected}, which its initial weights include"
    )
