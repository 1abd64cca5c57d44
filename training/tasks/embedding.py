"""Text embeddings for retrieval: related texts get similar vectors.

The loss uses in-batch negatives (Henderson et al., 2017). A text's embedding is the mean of its
token embeddings, the pooling that sentence-transformers applies to any Transformers model.
"""

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import torch
from torch.nn import functional

from shoal.training.data.column_names import COMPLETION, NAMES, PROMPT
from shoal.training.data.examples import Columns
from shoal.training.device import to_device
from shoal.training.scores import Score
from shoal.training.tasks.base import BuiltinTask, Tensors

TEMPERATURE = 0.05


class Embedder(BuiltinTask):
    """Trains on pairs of a query and the passage that answers it."""

    name = "feature-extraction"
    auto_model = "AutoModel"
    columns = Columns(
        ("anchor", *NAMES[PROMPT]), ("positive", "passage", "document", *NAMES[COMPLETION])
    )
    # The other examples of a batch are the negatives, so small batches train poorly.
    batch_range = (16, 32)

    def encode(self, inputs: Sequence[str], targets: Sequence[str]) -> Tensors:
        return dict(self.tokenized([*inputs, *targets]))

    def loss(self, output: Any, tensors: Tensors) -> torch.Tensor:
        similarities = _similarities(output, tensors) / TEMPERATURE
        return functional.cross_entropy(
            similarities, torch.arange(len(similarities), device=similarities.device)
        )

    def predictions_of(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[int, int]]:
        nearest = _similarities(output, tensors).argmax(-1).tolist()
        return [(found, own) for own, found in enumerate(nearest)]

    def metrics(self, predictions: Sequence[int], references: Sequence[int]) -> Score:
        return Score(
            {
                "accuracy": fmean(
                    one == other for one, other in zip(predictions, references, strict=True)
                )
            }
        )

    def predict(self, module: Any, inputs: str) -> list[float]:
        tensors = to_device(self.tokenized([inputs]), module.device)
        return _vectors(module(**tensors), tensors)[0].tolist()


def _vectors(output: Any, tensors: Tensors) -> torch.Tensor:
    return functional.normalize(
        (output.last_hidden_state * tensors["attention_mask"][..., None]).sum(1).float()
    )


def _similarities(output: Any, tensors: Tensors) -> torch.Tensor:
    """Return the query-passage similarities. Duplicates of a query's positive are masked out."""
    queries, passages = _vectors(output, tensors).chunk(2)
    tokens = tensors["input_ids"][len(queries) :]
    is_copy = (tokens[:, None] == tokens).all(-1).fill_diagonal_(False)
    return (queries @ passages.T).masked_fill(is_copy, -torch.inf)
