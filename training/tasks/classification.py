"""Text and image classification."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any

import torch

from shoal.training.data.column_names import LABEL, NAMES, TEXT
from shoal.training.data.examples import Columns
from shoal.training.data.media import PICTURES, picture
from shoal.training.scores import Score, count_labels
from shoal.training.tasks.base import Kind, Tensors, text_of
from shoal.training.user.task_workload import moved


class Classifier(Kind):
    """Predicts one label per example."""

    @abstractmethod
    def inputs(self, given: Sequence[Any]) -> Tensors:
        """Return the model inputs, without labels."""

    def labels_in(self, wanted: str) -> Sequence[str]:
        return (wanted,)

    def encode(self, given: Sequence[Any], wanted: Sequence[str]) -> Tensors:
        return self.inputs(given) | {
            "labels": torch.tensor([self.label_numbers[each] for each in wanted])
        }

    def judged(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[int, int]]:
        return [*zip(output.logits.argmax(-1).tolist(), tensors["labels"].tolist(), strict=True)]

    def metrics(self, said: Sequence[int], right: Sequence[int]) -> Score:
        found, true = (
            {(self.labels[n], at) for at, n in enumerate(each)} for each in (said, right)
        )
        return Score({"accuracy": len(found & true) / len(true)}, labels=count_labels(found, true))

    def answer(self, module: Any, given: Any) -> list[dict[str, Any]]:
        scores = module(**moved(self.inputs([given]), module.device)).logits[0].softmax(-1)
        ranked = sorted(zip(scores.tolist(), self.labels, strict=True), reverse=True)
        return [{"label": label, "score": score} for score, label in ranked]


class TextClassifier(Classifier):
    """Text classification, such as routing mail or sentiment analysis."""

    name = "text-classification"
    auto_model = "AutoModelForSequenceClassification"
    columns = Columns(NAMES[TEXT], NAMES[LABEL])

    def inputs(self, given: Sequence[str]) -> Tensors:
        return dict(self.tokenized(given))


class ImageClassifier(Classifier):
    """Image classification."""

    name = "image-classification"
    auto_model, auto_processor = "AutoModelForImageClassification", "AutoImageProcessor"
    columns = Columns(
        ("image", "img", "file name", "filename", "file", "path"), NAMES[LABEL], PICTURES
    )
    # An image is hundreds of tokens long, so fewer layers and examples are affordable.
    learning_share, batch = 1 / 12, 8
    batch_range = (4, 8)

    def checked(self, given: Any, wanted: Any) -> tuple[Any, str]:
        picture(given or b"")
        return given, text_of(wanted)

    def inputs(self, given: Sequence[Any]) -> Tensors:
        return dict(self.processor([*map(picture, given)], return_tensors="pt"))
