"""The learning rate of a batch whose examples all have the same label.

Such a batch mostly pulls all predictions towards its label, and AdamW takes a full step however
small the gradient is. The side with more weight would then win, whichever has the higher loss, so
the learning rate is made proportional to the loss.
"""

import math
from collections.abc import Sequence

# Below this loss, `damping` reduces the learning rate.
ONE_LABEL_LOSS = 0.3
# At this loss, which is about that of guessing between two labels, `balancing` leaves the learning
# rate unchanged. The factor is limited, because a run with many labels starts at a far higher loss.
BALANCED_LOSS, BALANCED_FACTOR_MAX = 2 / 3, 2.0


def has_one_label(labels: Sequence[object]) -> bool:
    """Whether a batch has several examples, all with the same label."""
    return len(labels) > 1 and all(each == labels[0] for each in labels)


def damping(loss: float, batch_factor: float = 1.0) -> float:
    """Return the factor for the learning rate in meshes without `balancing`.

    `batch_factor` is ignored, so that a sampler can call either function.
    """
    return min(1.0, loss / ONE_LABEL_LOSS)


def balancing(loss: float, batch_factor: float) -> float:
    """Return the factor for the learning rate of a text classifier.

    `batch_factor` is this member's batch size relative to the usual one. Its weight is divided by
    the root of that, because AdamW normalises by the noise (gossip/weighting/batch_sizes.py). The
    pull towards one label is not noise, so the division is undone here.
    """
    return min(BALANCED_FACTOR_MAX, loss / BALANCED_LOSS) * math.sqrt(batch_factor)
