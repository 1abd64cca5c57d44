"""Closed rounds: the weights of deltas when the set of a round is agreed on before it is added.

    clip_t  = min(committed clip_t, median norm of tensor t in this round)
    trust_j = max(0, cos(q_j, m)) + .001, divided by the mean, between .1 and 2
    m       <- .9 m + sum_j w_j trust_j q_j

An attacker that pulls against the mesh's recent direction loses its weight, and one that sends
large deltas is clipped to the median norm. The lower limit keeps an honest minority with unusual
data from being ignored. Only the weights and clip radii change, so the anchor still adds integers.
Dot products are `math.fsum` of element-wise fp64 products: correctly rounded, hence the same bits
on every machine.

Both are needed: clipping alone bounds how far a delta pulls, but not in which direction.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from shoal.aggregation.weighting.contributions import median_clip
from shoal.compression.codec import SparseDelta
from shoal.gossip.terms import DeltaTerms, clip_scales, message_norms, step_factor

DECAY = 0.9
LEAST = 1e-3
FLOOR, CAP = 0.1, 2.0


@dataclass(frozen=True, slots=True, eq=False)
class Heading:
    """The mesh's recent direction: m, float64 [P]; part of the replicated state."""

    momentum: NDArray[np.float64]


@dataclass(frozen=True, slots=True, eq=False)
class Voice:
    """One delta of the round, with its sender, its steps and its aggregation parameters."""

    sender: bytes
    delta: SparseDelta
    terms: DeltaTerms
    steps: int

    @property
    def factor(self) -> float:
        """The factor by which its number of steps scales it."""
        return step_factor(self.terms.steps, self.steps)


class Worth(NamedTuple):
    """A delta's weight, and the clip factor of each of its tensors, float64 [T]."""

    weight: float
    scales: NDArray[np.float64]


def close_round(voices: Sequence[Voice], heading: Heading) -> tuple[list[Worth], Heading]:
    """Return each delta's weight and clip factors, in the order given, and the new heading.

    `voices` must be in the same order on all members. `heading.momentum` is not modified.
    """
    norms = np.stack([message_norms(voice.delta) * voice.factor for voice in voices])
    radius = np.array(median_clip((math.inf,) * norms.shape[1], norms, 1.0))
    clipped = {
        voice.terms.height: replace(
            voice.terms, clip=tuple(np.minimum(voice.terms.clip, radius).tolist())
        )
        for voice in voices
    }
    scales = [
        clip_scales(clipped[voice.terms.height], voice.delta, voice.steps) for voice in voices
    ]
    values = [
        voice.delta.values(scale).astype(np.float64)
        for voice, scale in zip(voices, scales, strict=True)
    ]
    trust = _trust([voice.delta for voice in voices], values, heading)
    momentum = heading.momentum * DECAY
    worth = []
    for voice, scale, value, factor in zip(voices, scales, values, trust, strict=True):
        weight = min(1.0, voice.terms.weight_of(voice.sender) * factor) * voice.factor
        momentum[voice.delta.indices] += value * weight
        worth.append(Worth(weight, scale))
    return worth, Heading(momentum)


def _trust(
    deltas: Sequence[SparseDelta], values: Sequence[NDArray[np.float64]], heading: Heading
) -> list[float]:
    momentum_norm = math.sqrt(math.fsum(heading.momentum * heading.momentum))
    raw = []
    for delta, value in zip(deltas, values, strict=True):
        norm = math.sqrt(math.fsum(value * value))
        dot = math.fsum(value * heading.momentum[delta.indices])
        cosine = dot / (norm * momentum_norm) if norm > 0.0 and momentum_norm > 0.0 else 0.0
        raw.append(max(0.0, cosine) + LEAST)
    mean = math.fsum(raw) / len(raw)
    return [min(CAP, max(FLOOR, value / mean)) for value in raw]
