"""Text embeddings for retrieval: related texts get similar vectors.

The loss uses in-batch negatives (Henderson et al., 2017). A text's embedding is pooled as the
model declares (sentence_modules.py).
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch.nn import functional

from shoal.training.data.column_names import COMPLETION, NAMES, PROMPT
from shoal.training.data.examples import Columns, Example
from shoal.training.device import to_device
from shoal.training.scores import Score
from shoal.training.tasks.base import BuiltinTask, Tensors
from shoal.training.tasks.sentence_modules import SentenceModules

TEMPERATURE = 0.05
# These models embed a text with their encoder alone, as Sentence-T5 and GTR do.
ENCODER_TYPES = ("t5", "mt5", "umt5")


class Embedder(BuiltinTask):
    """Trains on pairs of a query and the passage that answers it."""

    name = "feature-extraction"
    auto_model = "AutoModel"
    columns = Columns(
        ("anchor", *NAMES[PROMPT]), ("positive", "passage", "document", *NAMES[COMPLETION])
    )
    # The other examples of a batch are the negatives, so small batches train poorly.
    batch_range = (16, 32)

    def __init__(self, config: Mapping[str, Any], files: Path) -> None:
        super().__init__(config, files)
        self._modules = SentenceModules(files)
        if config.get("model_type") in ENCODER_TYPES:
            self.auto_model = "AutoModelForTextEncoding"

    def configure(
        self, module: Any, examples: Sequence[Example], files: dict[str, bytes], language: str
    ) -> tuple[dict[str, Any], str]:
        files |= self._modules.files
        return {}, f", with {' and '.join(self._modules.modes)} pooling"

    def tokenized(self, texts: Sequence[Any] | None = None, **options: Any) -> Any:
        texts = [each.lower() for each in texts or ()] if self._modules.is_lowercase else texts
        return super().tokenized(texts, max_length=self._modules.max_length, **options)

    def encode(self, inputs: Sequence[str], targets: Sequence[str]) -> Tensors:
        return dict(self.tokenized(self._prompted(inputs, targets)))

    def row_keys(self, examples: Sequence[Example]) -> list[str]:
        queries, passages = [each.inputs for each in examples], [each.target for each in examples]
        return self._prompted(queries, passages)

    def _prompted(self, queries: Sequence[str], passages: Sequence[str]) -> list[str]:
        _, query, passage = self._modules.prompts
        return [*(query + each for each in queries), *(passage + each for each in passages)]

    def loss(self, output: Any, tensors: Tensors) -> torch.Tensor:
        similarities = self._similarities(output, tensors) / TEMPERATURE
        return functional.cross_entropy(
            similarities, torch.arange(len(similarities), device=similarities.device)
        )

    def predictions_of(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[int, int]]:
        nearest = self._similarities(output, tensors).argmax(-1).tolist()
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
        tensors = to_device(self.tokenized([self._modules.prompts[0] + inputs]), module.device)
        return self._vectors(module(**tensors), tensors)[0].tolist()

    def _vectors(self, output: Any, tensors: Tensors) -> torch.Tensor:
        return self._modules(output.last_hidden_state, tensors["attention_mask"])

    def _similarities(self, output: Any, tensors: Tensors) -> torch.Tensor:
        """Return the queries' cosines to the passages, without duplicates of a query's positive."""
        queries, passages = functional.normalize(self._vectors(output, tensors)).chunk(2)
        tokens = tensors["input_ids"][len(queries) :]
        is_copy = (tokens[:, None] == tokens).all(-1).fill_diagonal_(False)
        return (queries @ passages.T).masked_fill(is_copy, -torch.inf)
