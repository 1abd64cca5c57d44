"""Sentence pairs, multi-label classification, regression, retrieval and summarisation."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import IGNORED, Tensors, chunks, collate
from benchmarks.federated.pretrained import (
    Pretrained,
    TextClassifier,
    text_tensors,
    train_top_layers,
    write_lines,
)
from shoal.training.tasks.negatives import other_positives

# The default of sentence-transformers for in-batch negatives.
SIMILARITY_SCALE = 20.0


class PairClassifier(TextClassifier):
    """One label for two texts, which the model reads together."""

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        encoded = []
        for texts, label, _ in examples:
            tokens = self.processor(*texts, truncation=True)
            encoded.append({name: torch.tensor(each) for name, each in tokens.items()})
            encoded[-1]["labels"] = torch.tensor(self.label_of(label))
        return encoded

    def write(self, examples: Sequence[Example], path: Path) -> None:
        rows = ({"sentence1": a, "sentence2": b, "label": label} for (a, b), label, _ in examples)
        write_lines(path, rows)


class MultiLabel(TextClassifier):
    """Any number of labels for a text. The metric is the micro-averaged F1."""

    metric = "F1"

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return sorted({label for example in examples for label in example.target})

    def label_of(self, target: Any) -> Any:
        return [float(label in target) for label in self.labels]

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels = model(**batch).logits, batch["labels"]
        losses = functional.binary_cross_entropy_with_logits(logits, labels, reduction="none")
        found = logits > 0
        return torch.stack([2 * found * labels, found + labels, losses], dim=1).sum(-1)


class Regression(TextClassifier):
    """A number for a text."""

    metric = "RMSE"

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return ["score"]

    def label_of(self, target: Any) -> Any:
        return float(target)

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        squares = (model(**batch).logits[:, 0] - batch["labels"]).square()
        return torch.stack([squares, torch.ones(len(squares)), squares], dim=1)


class TextPairs(Pretrained):
    """A task whose target is a text too. A checkpoint needs no labels."""

    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        return self.score(self.load(checkpoint), self.encode(examples))


class Retrieval(TextPairs):
    """Mean-pooled embeddings, trained with the same in-batch negatives as in Shoal.

    A question counts if its own passage is the nearest of all passages that are scored.
    """

    auto_model, metric = "AutoModel", "recall@1"

    def build(self) -> Any:
        model = self.load(self.model)
        train_top_layers(model, 1 / 3)
        return model

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        questions, passages = (
            self.processor([example[column] for example in examples], truncation=True).input_ids
            for column in (0, 1)
        )
        return [*map(text_tensors, questions, passages)]

    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        is_positive = other_positives(batch["input_ids"], batch["labels"])
        cosines = self._cosines(model, batch).masked_fill(is_positive, -torch.inf)
        logits = SIMILARITY_SCALE * without_false_negatives(cosines)
        return functional.cross_entropy(logits, torch.arange(len(logits)))

    def training_batches(self, encoded: Sequence[Tensors], seed: int) -> Iterator[Tensors]:
        tokens = [(tuple(n["input_ids"].tolist()), tuple(n["labels"].tolist())) for n in encoded]
        random = np.random.default_rng(seed)
        for indices in hard_batches(len(encoded), self.batch, tokens.__getitem__, random):
            yield collate([encoded[index] for index in indices])

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        passages, similarities = batch["labels"], self._cosines(model, batch)
        # A copy of a question's own passage is not a wrong answer.
        is_copy = (passages[:, None] == passages).all(-1).fill_diagonal_(False)
        logits = SIMILARITY_SCALE * similarities.masked_fill(is_copy, -torch.inf)
        own = torch.arange(len(logits))
        losses = functional.cross_entropy(logits, own, reduction="none")
        return torch.stack([logits.argmax(-1) == own, torch.ones(len(own)), losses], dim=1)

    def score(self, model: Any, encoded: Sequence[Tensors]) -> np.ndarray:
        with torch.no_grad():
            return self.judge(model.eval(), collate(encoded)).double().numpy()

    def write(self, examples: Sequence[Example], path: Path) -> None:
        write_lines(path, ({"query": each.input, "positive": each.target} for each in examples))

    def _cosines(self, model: Any, batch: Tensors) -> torch.Tensor:
        passages = batch["labels"]
        return (
            self._embedded(model, batch["input_ids"], batch["attention_mask"])
            @ self._embedded(model, passages.clamp(min=0), passages != IGNORED).T
        )

    def _embedded(self, model: Any, ids: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        sums = [
            (model(ids[rows], mask[rows]).last_hidden_state * mask[rows, :, None]).sum(1)
            for rows in chunks([*range(len(ids))], self.scoring_batch)
        ]
        return functional.normalize(torch.cat(sums))


class Summarisation(TextPairs):
    """An encoder-decoder model, fully fine-tuned. The metric is the loss per target token."""

    auto_model = "AutoModelForSeq2SeqLM"
    metric, scoring_batch = "loss", 8
    has_relative_rates = True

    def build(self) -> Any:
        return self.load(self.model)

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        texts, summaries = ([example[column] for example in examples] for column in (0, 1))
        tokens = self.processor(texts, text_target=summaries, truncation=True)
        return [*map(text_tensors, tokens.input_ids, tokens.labels)]

    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        loss: torch.Tensor = model(**batch).loss
        return loss

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels = model(**batch).logits, batch["labels"]
        losses = functional.cross_entropy(logits.transpose(1, 2), labels, reduction="none").sum(1)
        return torch.stack([losses, (labels != IGNORED).sum(1), losses], dim=1)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        write_lines(path, ({"text": each.input, "summary": each.target} for each in examples))

    def init_options(self) -> list[str]:
        return [*super().init_options(), "--epochs", str(self.epochs)]
