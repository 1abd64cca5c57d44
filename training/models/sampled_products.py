"""Estimate the backward product of a frozen output layer from a sample of the vocabulary.

The gradient of a token's logits has a few large values and tens of thousands of tiny ones. 8-bit
integers would round the tiny ones to 0, and the exact product takes up to a tenth of a small
model's step. Systematic sampling in proportion to the magnitudes keeps each large value almost
exactly, and lets a few of the tiny ones stand for their sum.
"""

import torch
from torch.nn import functional

# The rows of the weight that are read for each token.
SAMPLES = 1024


def sampled_product(gradient: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Return about g W, in float32, for float32 g [M, N] and W [N, K]. It is deterministic.

    Each value of a row of g is off by less than 1 / SAMPLES of the row's L1 norm.
    """
    sums = gradient.abs().cumsum_(1)
    shares = sums[:, -1:] / SAMPLES
    drawn = torch.searchsorted(sums, shares * (torch.arange(SAMPLES) + 0.5))
    # A row of NaN finds no position. Its share keeps the divergence visible.
    drawn.clamp_(max=len(weight) - 1)
    signs = gradient.gather(1, drawn).sign_().to(weight.dtype)
    return shares * functional.embedding_bag(drawn, weight, per_sample_weights=signs, mode="sum")
