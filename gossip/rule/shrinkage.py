"""LoRA adapters shrink in the checkpoint in which a new member starts a stage (run_plan.py).

The earlier members read their data again in that stage, which a language model would overfit. So
the checkpoint first takes back what the stage is going to repeat. This follows Ash and Adams (2020,
arXiv:1910.08475), who shrink the weights before they continue training on more data.
"""

import re

import numpy as np
from numpy.typing import NDArray

from shoal.gossip.anchor import Anchor
from shoal.gossip.weighting.delta_terms import WHOLE_RUN, DeltaTerms, Stage

# An adapter is the product of two matrices, so scaling one of them scales it.
SCALED_TENSOR = re.compile(r"\.lora_(embedding_)?B(\.|$)")
# The precision of the share that is removed.
SHARE_BITS = 16


def removed_share(stage_shrink: float, before: DeltaTerms, after: DeltaTerms) -> float:
    """Return the share of the adapters that the checkpoint with the terms `after` removes."""
    old, new = before.stage or Stage(), after.stage or Stage()
    return stage_shrink * new.repeats / WHOLE_RUN if new.start > old.start else 0.0


def shrink(anchor: Anchor, share: float) -> NDArray[np.int32] | None:
    """Remove a share of the adapters in place. Returns what was subtracted, or None if nothing."""
    if not share:
        return None
    values, schema = anchor.trainable.array, anchor.schema.trainable
    removed, factor = np.zeros_like(values), round(share * 2**SHARE_BITS)
    for tensor, start in zip(schema.tensors, schema.layout.offsets.tolist(), strict=False):
        if SCALED_TENSOR.search(tensor.name):
            part = slice(start, start + tensor.size)
            removed[part] = (values[part].astype(np.int64) * factor) >> SHARE_BITS
    values -= removed
    return removed
