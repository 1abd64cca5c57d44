"""Skip the work of the last layer that a classifier does not read.

Most classifiers read only the state of the first token. Once the last layer has attended to the
other tokens, its linear layers therefore need to run for that token alone. Their result is
broadcast to all positions, so the model's code sees its usual shapes after the residual connection.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from shoal.training.errors import is_out_of_memory

Logits = Callable[[], torch.Tensor]
# An error counts as rounding if it is this much smaller than that of reading another token.
ROUNDING = 1e-2


def skip_unread_tokens(layer: torch.nn.Module, logits: Logits) -> None:
    """Restrict the last linear layers of `layer` to the first token, as far as `logits` allows.

    transformers does not declare what a head reads, so this is tested.
    """
    called: list[torch.nn.Module] = []
    with ExitStack() as hooks:
        for each in layer.modules():
            if isinstance(each, torch.nn.Linear):
                hooks.enter_context(each.register_forward_pre_hook(lambda it, _: called.append(it)))
        expected = logits()
    for each in reversed(called):
        # The second token shows whether the test can fail at all. A new adapter, for example, has
        # no effect yet.
        first, second = (_error(each, position, logits, expected) for position in (0, 1))
        if not first < ROUNDING * second:
            return
        each.register_forward_pre_hook(partial(_select, 0))


def _error(linear: torch.nn.Module, position: int, logits: Logits, expected: torch.Tensor) -> float:
    """Return the change of the logits if `linear` computes only this position; NaN on failure."""
    try:
        with linear.register_forward_pre_hook(partial(_select, position)):
            return float((logits() - expected).abs().max())
    except Exception as error:  # The model's code may raise anything.
        if is_out_of_memory(error):
            raise
        return math.nan


def _select(position: int, _: torch.nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    states, *others = inputs
    return states[:, position : position + 1], *others
