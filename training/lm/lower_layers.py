"""Run only the lower or only the upper hidden layers of a model.

The model is called as usual, and the skipped layers pass their input through. The model still
computes its own masks and positions, so this needs no knowledge of the architecture. A test on the
model itself shows whether it works.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Self

import torch

from shoal.training.lm.output_loss import output_layer, replacing_forward, without_output
from shoal.training.models.flat_model import FlatModel, is_close
from shoal.training.models.frozen import convert_to_float32
from shoal.training.models.sharded_base import layers_of
from shoal.training.run_ahead import declaring_packing, sent

# The length of each of the two documents in that test.
TRIED = 4


class LowerLayers:
    """The hidden layers of a causal model below the first one that is trained."""

    def __init__(
        self, model: FlatModel, head: torch.nn.Module, layers: Sequence[torch.nn.Module], count: int
    ) -> None:
        """`layers` are all hidden layers, of which the first `count` are frozen."""
        self._model, self._head = model, head
        self._lower, self._upper = layers[:count], layers[count:]
        self._returning_tuples: set[torch.nn.Module] = set()
        # The size of their output per token.
        self.width = 0

    @classmethod
    def of(cls, model: FlatModel) -> Self | None:
        """Return a model's frozen lower layers, or None if it has none that can be skipped."""
        head, layers = output_layer(model.module), list(layers_of(model.module))
        trained = {id(each) for each in model.trained()}
        of_layers = [{id(each) for each in layer.parameters()} & trained for layer in layers]
        count = next((number for number, found in enumerate(of_layers) if found), 0)
        if not count or head is None or model.mask_token is not None:
            return None
        if trained != set().union(*of_layers):
            return None
        found = cls(model, head, layers, count)
        return found if found._works() else None

    def left_alone(self) -> None:
        """Prepare for steps that run only the upper layers."""
        if not self._model.in_bfloat16:
            convert_to_float32((*self._upper, self._head))

    def states(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return their output [n, length, width] for documents that start with `tokens` [n,
        length]."""
        with self._model.autocast():
            return self._states(tokens)

    def _states(self, tokens: torch.Tensor) -> torch.Tensor:
        found: list[torch.Tensor] = []

        def keep(hidden: torch.Tensor) -> torch.Tensor:
            found.append(hidden)
            return hidden

        with (
            self._passing(self._upper, keep),
            without_output(self._head),
            declaring_packing(several=False),
        ):
            self._logits(tokens, torch.arange(tokens.shape[1]).expand_as(tokens))
        return found[0].float()

    @contextmanager
    def giving(self, states: torch.Tensor) -> Iterator[None]:
        """Make them return these states instead of computing anything."""
        there = sent(states, self._model.device)
        with self._passing(self._lower, lambda hidden: there.view_as(hidden).to(hidden.dtype)):
            yield

    @contextmanager
    def _passing(
        self,
        layers: Sequence[torch.nn.Module],
        change: Callable[[torch.Tensor], torch.Tensor],
    ) -> Iterator[None]:
        """Make these layers return `change` of their input."""

        def passing(layer: torch.nn.Module) -> Callable[..., Any]:
            def forward(hidden_states: torch.Tensor, *_: Any, **__: Any) -> Any:
                changed = change(hidden_states)
                return (changed,) if layer in self._returning_tuples else changed

            return forward

        with ExitStack() as stack:
            for layer in layers:
                stack.enter_context(replacing_forward(layer, passing(layer)))
            yield

    def _works(self) -> bool:
        """Whether two packed documents give the same logits from separately cached states."""
        tokens = torch.arange(2 * TRIED) % self._model.vocabulary_size
        positions = torch.arange(TRIED).repeat(2)[None]

        def note(layer: torch.nn.Module, given: Any, output: Any) -> None:
            if isinstance(output, tuple):
                self._returning_tuples.add(layer)

        hooks = [each.register_forward_hook(note) for each in (*self._lower, *self._upper)]
        try:
            usual = self._logits(tokens[None], positions)
            states = self._states(tokens.view(2, TRIED))
            self.width = states.shape[-1]
            with self.giving(states):
                found = self._logits(tokens[None], positions)
        except Exception:  # Any exception of the model's code.
            return False
        finally:
            for hook in hooks:
                hook.remove()
        return is_close(found, usual)

    def _logits(self, tokens: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        device = self._model.device
        return self._model.logits(
            sent(tokens, device), position_ids=sent(positions, device)
        ).float()
