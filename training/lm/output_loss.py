"""A memory-efficient output layer and loss for language models.

For a batch of long sequences, the logits take more memory than all other layers together. The loss
is therefore computed in chunks of tokens, together with its gradient, and only the gradient is
kept.

The layer's weight is often the largest tensor, a third of GPT-2. For short sequences a temporary
gradient of it would be the largest allocation of a step, so it is accumulated in place.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch.nn import functional

from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.lm.packing import SoftLabels

# The number of logits that are computed at a time, 64 MiB in float32.
AT_ONCE = 1 << 24
# A trained output layer needs two extra weight gradients for chunking, which pays off only for more
# tokens.
TRAINED_TIMES = 4


def output_layer(module: torch.nn.Module) -> torch.nn.Module | None:
    """Return the layer that produces the logits, if transformers exposes it."""
    head: torch.nn.Module | None = getattr(module, "get_output_embeddings", lambda: None)()
    return head


@contextmanager
def replacing_forward(module: torch.nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Temporarily replace a module's `forward`."""
    module.forward = forward
    try:
        yield
    finally:
        del module.forward


def without_output(head: torch.nn.Module) -> AbstractContextManager[None]:
    """Temporarily make an output layer return its input."""
    return replacing_forward(head, lambda hidden: hidden)


def adding_gradient(head: torch.nn.Module | None) -> AbstractContextManager[None]:
    """Make an output layer accumulate its weight's gradient in place. The gradient must exist."""
    if type(head) is not torch.nn.Linear or not head.weight.requires_grad:
        return nullcontext()
    weight, bias = head.weight, head.bias

    def forward(hidden: torch.Tensor) -> torch.Tensor:
        if not hidden.requires_grad:
            return functional.linear(hidden, weight, bias)
        logits = functional.linear(hidden, weight.detach(), bias)
        shown = hidden.detach().flatten(0, -2)

        def add(gradient: torch.Tensor) -> None:
            assert weight.grad is not None, "a part of the model's gradient"
            weight.grad.addmm_(gradient.flatten(0, -2).T, shown)

        logits.register_hook(add)  # type: ignore[no-untyped-call]
        return logits

    return replacing_forward(head, forward)


def tokens_at_once(head: torch.nn.Module, vocabulary_size: int) -> int:
    """Return the number of tokens per chunk of logits."""
    trained = any(each.requires_grad for each in head.parameters())
    return max(1, AT_ONCE * (TRAINED_TIMES if trained else 1) // vocabulary_size)


def cross_entropy(
    logits: torch.Tensor, asked: torch.Tensor, likely: SoftLabels | None
) -> torch.Tensor:
    """Return the summed cross-entropy of `logits` [N, vocabulary].

    The labels `asked` (int64 [N]) and the soft labels `likely` are as in `Packed`.
    """
    if likely is None:
        return functional.cross_entropy(logits, asked, ignore_index=IGNORE_INDEX, reduction="sum")
    said = logits.log_softmax(-1)
    places = IGNORE_INDEX - 1 - asked
    is_one = places < 0
    one = functional.nll_loss(
        said, asked.where(is_one, IGNORE_INDEX), ignore_index=IGNORE_INDEX, reduction="sum"
    )
    tokens, shares = (each[places.clamp(min=0)] for each in likely)
    return one - (said.gather(1, tokens) * shares.masked_fill(is_one[:, None], 0)).sum()


def summed_loss(
    head: torch.nn.Module,
    hidden: torch.Tensor,
    asked: torch.Tensor,
    rows: int,
    likely: SoftLabels | None = None,
) -> torch.Tensor:
    """Return the summed cross-entropy of `head(hidden)`, in chunks of `rows` tokens.

    `hidden` is [N, D].
    """
    trained = [each for each in head.parameters() if each.requires_grad]
    # Check this here, because gradients are always disabled inside an autograd function.
    learns = torch.is_grad_enabled() and (hidden.requires_grad or bool(trained))
    total: torch.Tensor = _SummedLoss.apply(  # type: ignore[no-untyped-call]
        head, asked, likely, rows, learns, hidden, *trained
    )
    return total


class _SummedLoss(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        head: torch.nn.Module,
        asked: torch.Tensor,
        likely: SoftLabels | None,
        rows: int,
        learns: bool,
        hidden: torch.Tensor,
        *trained: torch.Tensor,
    ) -> torch.Tensor:
        total = torch.zeros((), device=hidden.device)
        towards = torch.empty_like(hidden) if learns else None
        sums: list[torch.Tensor] = []
        for start in range(0, len(hidden), rows):
            piece = slice(start, start + rows)
            with torch.set_grad_enabled(learns):
                shown = hidden[piece].detach().requires_grad_(learns)
                loss = cross_entropy(head(shown).float(), asked[piece], likely)
            total += loss.detach()
            if towards is not None:
                towards[piece], *found = torch.autograd.grad(loss, (shown, *trained))
                for so_far, new in zip(sums, found, strict=False):
                    so_far.add_(new)
                sums = sums or found
        ctx.gradients = (towards, *sums)
        return total

    @staticmethod
    def backward(ctx: Any, *along: torch.Tensor) -> Any:
        gradients, ctx.gradients = ctx.gradients, ()
        return (None, None, None, None, None, *(each.mul_(along[0]) for each in gradients))
