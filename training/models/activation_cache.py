"""Activation cache: compute the output of an encoder's frozen layers once per example.

As for language models (lower_layers.py), the model is called normally while its frozen layers
return cached activations. A trial run on the model itself checks that this gives the same output.
"""

from collections.abc import Hashable, Sequence
from contextlib import ExitStack, suppress
from itertools import takewhile
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from shoal.training.lm.output_loss import replacing_forward
from shoal.training.models.flat_model import is_close
from shoal.training.tasks.base import Tensors

# Examples beyond this size are recomputed every time.
BYTES_MAX = 2 << 30
# Every n-th frozen weight is sampled to detect that the weights have changed.
LOOK_EVERY = 1009


class _Reached(Exception):
    """Stops a forward pass after the last frozen layer."""


class RememberedStates:
    """The activation cache of a module whose frozen layers have dropout disabled."""

    def __init__(self, module: Any) -> None:
        self._module = module
        stack = next(
            (each for each in module.modules() if isinstance(each, torch.nn.ModuleList)), ()
        )
        self._lower = [*takewhile(is_frozen, stack)]
        self._frozen = [each for each in module.parameters() if not each.requires_grad]
        self._states: dict[Hashable, torch.Tensor] = {}
        self._bytes = 0
        self._weights = torch.empty(0)
        self._works: bool | None = None
        self._gives_tuples = False

    def states(self, keys: Sequence[Hashable], tensors: Tensors) -> torch.Tensor | None:
        """Return the frozen layers' output for these inputs, or None if caching does not work."""
        if self._works is None:
            self._works = bool(self._lower) and self._try(keys, tensors)
        return self._of(keys, tensors) if self._works else None

    def _of(self, keys: Sequence[Hashable], tensors: Tensors) -> torch.Tensor:
        weights = torch.cat([each.flatten()[::LOOK_EVERY] for each in self._frozen]).cpu()
        if not torch.equal(weights, self._weights):
            self._states, self._bytes, self._weights = {}, 0, weights
        unknown = {key: row for row, key in enumerate(keys) if key not in self._states}
        new = {}
        if unknown:
            rows = {name: each[[*unknown.values()]] for name, each in tensors.items()}
            new = dict(zip(unknown, self._compute(rows), strict=True))
            self._bytes += sum(each.nbytes for each in new.values())
            if self._bytes <= BYTES_MAX:
                self._states |= new
        found = [new[key] if key in new else self._states[key] for key in keys]
        return pad_sequence(found, batch_first=True).to(self._module.device)

    def _compute(self, tensors: Tensors) -> list[torch.Tensor]:
        """Compute the activations of each row, without its padding."""
        found: list[torch.Tensor] = []

        def keep(layer: torch.nn.Module, given: Any, output: Any) -> None:
            self._gives_tuples = isinstance(output, tuple)
            found.extend(output[0] if self._gives_tuples else output)
            raise _Reached

        with self._lower[-1].register_forward_hook(keep), torch.no_grad(), suppress(_Reached):
            self._module(**tensors)
        mask = tensors.get("attention_mask")
        lengths = [None] * len(found) if mask is None else mask.sum(1).tolist()
        return [row[:end].to("cpu", copy=True) for row, end in zip(found, lengths, strict=True)]

    def passing(self, states: torch.Tensor | None) -> ExitStack:
        """Make the frozen layers return `states` instead of computing."""
        given, stack = (states,) if self._gives_tuples else states, ExitStack()
        for layer in () if states is None else self._lower:
            stack.enter_context(replacing_forward(layer, lambda *_, **__: given))
        return stack

    def _try(self, keys: Sequence[Hashable], tensors: Tensors) -> bool:
        """Return whether the longest example gives the same logits with and without the cache."""
        if any(len(each) != len(keys) for each in tensors.values()):
            return False
        row = int(tensors["attention_mask"].sum(1).argmax()) if "attention_mask" in tensors else 0
        one = {name: each[row : row + 1] for name, each in tensors.items()}
        modes = {each: each.training for each in self._module.modules()}
        try:
            with torch.no_grad():
                usual = self._module.eval()(**one).logits
                with self.passing(self._of([keys[row]], one)):
                    return is_close(self._module(**one).logits, usual)
        except Exception:  # The model's code may raise anything.
            return False
        finally:
            for each, was_training in modes.items():
                each.training = was_training


def is_frozen(module: torch.nn.Module) -> bool:
    """Return whether a module has parameters and none of them is trainable."""
    return {each.requires_grad for each in module.parameters()} == {False}
