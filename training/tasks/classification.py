"""Text and image classification."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any

import torch

from shoal.training.data.column_names import LABEL, NAMES, TEXT
from shoal.training.data.examples import Columns
from shoal.training.data.media import IMAGE_SUFFIXES, decode_image
from shoal.training.device import to_device
from shoal.training.scores import Score, count_labels
from shoal.training.tasks.base import BuiltinTask, Tensors, text_of


class Classifier(BuiltinTask):
    """Predicts one label per example."""

    supports_privacy = True

    @abstractmethod
    def features(self, inputs: Sequence[Any]) -> Tensors:
        """Return the model inputs, without labels."""

    def labels_in(self, target: str) -> Sequence[str]:
        return (target,)

    def encode(self, inputs: Sequence[Any], targets: Sequence[str]) -> Tensors:
        return self.features(inputs) | {
            "labels": torch.tensor([self.label_numbers[each] for each in targets])
        }

    def predictions_of(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[int, int]]:
        return [*zip(output.logits.argmax(-1).tolist(), tensors["labels"].tolist(), strict=True)]

    def metrics(self, predictions: Sequence[int], references: Sequence[int]) -> Score:
        found, true = (
            {(self.labels[n], at) for at, n in enumerate(each)}
            for each in (predictions, references)
        )
        return Score({"accuracy": len(found & true) / len(true)}, labels=count_labels(found, true))

    def predict(self, module: Any, inputs: Any) -> list[dict[str, Any]]:
        scores = module(**to_device(self.features([inputs]), module.device)).logits[0].softmax(-1)
        ranked = sorted(zip(scores.tolist(), self.labels, strict=True), reverse=True)
        return [{"label": label, "score": score} for score, label in ranked]


class TextClassifier(Classifier):
    """Text classification, such as routing mail or sentiment analysis."""

    name = "text-classification"
    auto_model = "AutoModelForSequenceClassification"
    columns = Columns(NAMES[TEXT], NAMES[LABEL])

    def features(self, inputs: Sequence[str]) -> Tensors:
        return dict(self.tokenized(inputs))


class ImageClassifier(Classifier):
    """Image classification."""

    name = "image-classification"
    auto_model, auto_processor = "AutoModelForImageClassification", "AutoImageProcessor"
    columns = Columns(
        ("image", "img", "file name", "filename", "file", "path"), NAMES[LABEL], IMAGE_SUFFIXES
    )
    # An image is hundreds of tokens long, so fewer layers and examples are affordable.
    trained_share, batch = 1 / 12, 8
    batch_range = (4, 8)

    def validated(self, inputs: Any, target: Any) -> tuple[Any, str]:
        decode_image(inputs or b"")
        return inputs, text_of(target)

    def features(self, inputs: Sequence[Any]) -> Tensors:
        return dict(self.processor([*map(decode_image, inputs)], return_tensors="pt"))
