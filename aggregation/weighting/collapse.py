"""Whether a model has become worse than it was before training. Pure.

One member's loss may rise a lot while that of all members falls, for example beside a much larger
hospital. So in one member's loss, only a *collapse* counts, which leaves it far worse.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.weighting.screening import SIZE_FACTOR

# A loss has collapsed at this multiple of the first one.
FACTOR = 16
# It also has if it exceeds the first, and is this many times the one before, which showed progress.
SUDDEN, PROGRESS = 4, 0.9
# Once a mesh has collapsed, a rise by this share of the first loss counts as the next collapse.
RELAPSE = 0.25
# A checkpoint is sound if its loss is within this share of the lowest.
NEAR = 0.02
# A loss is clearly worse if it has risen by this share and this amount, or on any scale by FACTOR.
RISE_SHARE, RISE_MIN = 0.25, 0.1
# Training may overshoot at first. A loss runs away if it rises over this many measurements.
RISES = 3


def is_clearly_worse(loss: float, first: float) -> bool:
    """Whether a loss exceeds the first by more than chance explains. 0 stands for unknown."""
    if not (loss and first):
        return False
    return loss - first > max(RISE_SHARE * abs(first), RISE_MIN) or loss > FACTOR * first > 0


def is_running_away(first: float, losses: Sequence[float], *, is_at_end: bool) -> bool:
    """Whether the loss of all members has become clearly worse, and shows no sign of recovering.

    Each honest member lowers its own loss, so no population causes that. A model that overfits
    has improved first.
    """
    if not losses or min(losses) < first:
        return False
    recent = [*losses[-1 if is_at_end else -RISES :]]
    is_rising = is_at_end or (len(recent) == RISES and recent == sorted(recent))
    return is_rising and is_clearly_worse(recent[0], first)


def last_sound(first: float, losses: Mapping[int, float], *, is_repeated: bool) -> int | None:
    """Return the height to restore if the newest of these losses has collapsed, or else None."""
    *earlier, newest = sorted(losses) or [0]
    if not (finite := {each: losses[each] for each in earlier if math.isfinite(losses[each])}):
        return None
    lowest, before, limit = min(finite.values()), [*finite.values()][-1], FACTOR * abs(first)
    if 0 < before < PROGRESS * first:
        limit = min(limit, max(first, SUDDEN * before))
    if is_repeated:
        limit = min(limit, lowest + RELAPSE * abs(first))
    if losses[newest] <= limit or not first:
        return None
    return max(height for height, each in finite.items() if each <= lowest + NEAR * abs(lowest))


def is_leap(before: NDArray[Any], step: float, largest: float) -> bool:
    """Whether a step replaces the weights, and dwarfs the largest so far. This needs no data."""
    return step > SIZE_FACTOR * largest > 0 and step > float(np.linalg.norm(before))
