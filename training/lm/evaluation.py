"""Evaluate a language model: the mean cross-entropy on validation data.

The windows are spaced evenly over the validation tokens, so the result depends only on the data,
the weights and the number of batches. A masked model gets the same masks every time.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import windows
from shoal.training.lm.encoding import Marks
from shoal.training.lm.packing import Packed, packed, spread
from shoal.training.lm.tokenizer import Tokens
from shoal.training.models.flat_model import FlatModel

if TYPE_CHECKING:
    from shoal.training.lm.corpus_activations import CorpusActivations

MASK_SEED = 0


def held_out_loss(
    model: FlatModel,
    weights: torch.Tensor,
    held_out: Tokens,
    *,
    batches: int,
    batch: int,
    sequence: int,
    marks: Marks | None = None,
    text: "CorpusActivations | None" = None,
) -> float:
    """Return the loss of `weights` [P] in nats per token, over at most `batches` batches.

    held_out, marks, text: as in `held_out_batches`. The model keeps its own parameters. Raises
    TrainingError if the loss is not finite.
    """
    total, count = torch.zeros((), dtype=torch.float64), 0
    parts = held_out_batches(
        held_out, batches=batches, batch=batch, sequence=sequence, marks=marks, text=text
    )
    masks = np.random.default_rng(MASK_SEED)
    with model.holding(weights), torch.no_grad():
        for part in parts:
            weight = part.learned if isinstance(part, Packed) else len(part)
            total += model.loss(part, masks).double().cpu() * weight
            count += weight
    mean = float(total) / max(1, count)
    if not np.isfinite(mean):
        raise TrainingError("the validation loss is not finite; the evaluated weights are invalid")
    return mean


def held_out_batches(
    held_out: Tokens,
    *,
    batches: int,
    batch: int,
    sequence: int,
    marks: Marks | None = None,
    text: "CorpusActivations | None" = None,
) -> Iterator[torch.Tensor | Packed]:
    """Yield at most `batches` batches of evenly spread text.

    held_out: with marks, documents that are kept apart; without, at least `sequence` + 1 tokens of
    one stream, whose windows are int64 [batch or fewer, sequence + 1]. text: as in `packed`.
    """
    if marks is not None:
        count = max(1, min(batches * batch, -(-len(held_out) // (sequence + 1))))
        places = spread(marks, count)
        for first in range(0, count, batch):
            yield packed(held_out, marks, places[first : first + batch], sequence, text)
        return
    last_start = len(held_out) - sequence - 1
    assert last_start >= 0, "the length of a source is checked when it is loaded"
    count = max(1, min(batches * batch, len(held_out) // (sequence + 1)))
    starts = np.linspace(0, last_start, count).astype(np.int64)
    for first in range(0, count, batch):
        yield windows(held_out, starts[first : first + batch], sequence)


def batch_losses(model: FlatModel, weights: torch.Tensor, batches: Iterable[Any]) -> list[float]:
    """Return the loss of `weights` [P] on each batch, to compare weights in pairs.

    May contain NaN, since the weights may be malicious.
    """
    masks = np.random.default_rng(MASK_SEED)
    with model.holding(weights), torch.no_grad():
        return [float(model.loss(batch, masks)) for batch in batches]
