"""A loss for training an output layer under label skew.

With plain cross-entropy, a member keeps lowering the logits of the labels that it lacks, and so
undoes what their owners learn. If the log of its label counts is added to the logits during
training, its own label frequencies are already explained, and it leaves those labels nearly alone.

Source: FedLC (Zhang et al., 2022, arXiv:2209.00189).
"""

from collections import Counter
from collections.abc import Iterable, Sequence

import torch
from torch.nn import functional


class AdjustedLoss:
    """Cross-entropy for one member, whose training examples have the labels `targets`."""

    def __init__(self, labels: Sequence[str], targets: Iterable[str], device: torch.device) -> None:
        counts = Counter(targets)
        # Add-one smoothing keeps a small gradient against the labels that this member lacks.
        self._offsets = torch.tensor([1.0 + counts[each] for each in labels], device=device).log()

    def __call__(self, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of a batch."""
        return functional.cross_entropy(logits.float() + self._offsets, targets)
