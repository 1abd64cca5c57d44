"""Process a text in parts, keeping the model's state in between.

Most models keep keys and values, which transformers stores in a DynamicCache. State-space models
and some others have their own kind of state, and a few have none.
"""

import inspect
from collections.abc import Sequence
from typing import Any

import torch
from transformers.cache_utils import DynamicCache, DynamicLayer

KEYS_AND_VALUES = "cache"
# The names of a model's state in its inputs and outputs.
MEMORIES = (KEYS_AND_VALUES, "state")


def remembers_keys_and_values(module: torch.nn.Module) -> bool:
    """Whether the model's only state is a KV cache, so that it can resume after any prefix."""
    config: Any = module.config
    return KEYS_AND_VALUES in inspect.signature(module.forward).parameters and all(
        isinstance(layer, DynamicLayer) for layer in DynamicCache(config=config).layers
    )


class Reading:
    """The state of one text."""

    def __init__(self, module: torch.nn.Module, cache: DynamicCache | None) -> None:
        """cache: for keys and values, with those of the text so far; None: the model creates its
        own state. Such a model should get the whole prompt in one part, since some (Mamba) can only
        resume one token at a time.
        """
        self._module = module
        self._memory: dict[str, Any] = {} if cache is None else {KEYS_AND_VALUES: cache}
        self._forgotten: list[int] = []

    @torch.inference_mode()
    def read(self, tokens: Sequence[int], last: int = 1) -> torch.Tensor:
        """Return the logits [last, vocabulary] after each of the last ones of `tokens`, which
        continue the text so far."""
        device = next(self._module.parameters()).device
        input_ids = [*self._forgotten, *tokens]
        output = self._module(
            input_ids=torch.tensor([input_ids], device=device), use_cache=True, **self._memory
        )
        found = {name: getattr(output, name, None) for name in MEMORIES}
        self._memory = {name: memory for name, memory in found.items() if memory is not None}
        self._forgotten = [] if self._memory else input_ids
        logits: torch.Tensor = output.logits[0, -last:].float().cpu()
        return logits
