"""Masked language modelling: select the tokens to predict, and replace them in the input.

15 % of a window's tokens are predicted. Of these, 80 % are replaced by the mask token, 10 % by a
random token, and 10 % stay, so that the model cannot rely on its input. The number only depends on
the window's length and is at least one.

Source: Devlin et al., BERT (2019), 3.1 and A.1. transformers' collator is not used, because its
masks depend on how the windows are batched.
"""

import numpy as np
import torch

ASKED_SHARE = 0.15
HIDDEN_SHARE = 0.8
REPLACED_SHARE = 0.1
# The label of a token that is excluded from the loss.
IGNORE_INDEX = -100


def mask(
    tokens: torch.Tensor, masks: np.random.Generator, *, mask_token: int, vocabulary_size: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the model's input and its targets, both int64 [n, T].

    tokens: int64 [n, T]. masks: used for one window after the other, so the result does not depend
    on the batching. The target is IGNORE_INDEX for tokens that are not predicted.
    """
    windows, length = tokens.shape
    place, kind, other = torch.from_numpy(masks.random((windows, 3, length))).unbind(1)
    count = max(1, round(ASKED_SHARE * length))
    asked = torch.zeros_like(tokens, dtype=torch.bool).scatter_(1, place.topk(count).indices, True)
    hidden = asked & (kind < HIDDEN_SHARE)
    replaced = asked & (kind >= 1 - REPLACED_SHARE)
    shown = tokens.masked_fill(hidden, mask_token)
    shown = torch.where(replaced, (other * vocabulary_size).long(), shown)
    return shown, tokens.masked_fill(~asked, IGNORE_INDEX)
