"""LoRA adapters shrink in the checkpoint in which a new member starts a stage (run_plan.py).

The earlier members read their data again in that stage, which a language model would overfit. So
the checkpoint first takes back what the stage is going to repeat, by moving each adapter towards a
new one. The method is shrink and perturb (Ash and Adams, 2020, arXiv:1910.08475).
"""

import hashlib
import math

import numpy as np
from numpy.typing import NDArray

from shoal.gossip.anchor import Anchor
from shoal.gossip.schema import TensorSchema
from shoal.gossip.weighting.delta_terms import WHOLE_ADAPTER, DeltaTerms, Stage

DOMAIN = b"SHOAL-ADAPTER\x01"
# The precision of the fraction by which a matrix moves.
FRACTION_BITS = 16


def removed_share(before: DeltaTerms, after: DeltaTerms) -> float:
    """Return the share of the adapters that the checkpoint with the terms `after` removes."""
    old, new = before.stage or Stage(), after.stage or Stage()
    return new.shrunk / WHOLE_ADAPTER if new.start > old.start else 0.0


def shrink(anchor: Anchor, share: float) -> NDArray[np.int32] | None:
    """Remove a share of the adapters in place. Returns what was subtracted, or None if nothing."""
    if not share:
        return None
    # An adapter is the product of two matrices. Shrinking only B would leave A trained, which makes
    # the next steps of B much larger than those of a new adapter.
    fraction = round((1 - math.sqrt(1 - share)) * 2**FRACTION_BITS)
    values, schema = anchor.trainable.array, anchor.schema.trainable
    removed = np.zeros_like(values)
    for tensor, start in zip(schema.tensors, schema.layout.offsets.tolist(), strict=False):
        if (initial := _initial_values(tensor)) is not None:
            part = slice(start, start + tensor.size)
            removed[part] = ((values[part] - initial) * fraction) >> FRACTION_BITS
    values -= removed
    return removed


def _initial_values(tensor: TensorSchema) -> NDArray[np.int64] | None:
    """Return a matrix of a new adapter, or None for any other tensor.

    As in peft, B is zero and A is uniform within 1 / sqrt(inputs). The genesis weights are not
    used, because a checkpoint must follow from the previous one alone.
    """
    if tensor.name.endswith(".lora_B.weight"):
        return np.zeros(tensor.size, np.int64)
    if not (tensor.name.endswith(".lora_A.weight") and tensor.shape):
        return None
    bound = math.isqrt(4**tensor.fraction_bits // (tensor.size // tensor.shape[0]))
    stream = hashlib.shake_256(DOMAIN + tensor.name.encode()).digest(2 * tensor.size)
    return (np.frombuffer(stream, ">i2").astype(np.int64) * bound) >> 15
