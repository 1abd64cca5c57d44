"""What has to be said of a task of transformers for a mesh to learn it: columns, loss, metric."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, ClassVar

import torch

from shoal.training.conversations import as_seen
from shoal.training.kinds.tables import Columns

# Longer texts are cut: the memory of attention grows with the square.
TOKENS_MAX = 512
Tensors = dict[str, torch.Tensor]


class Kind(ABC):
    """One such task, with the processor and the labels of a model."""

    # As the hub and `pipeline` call it.
    name: ClassVar[str]
    # The classes of transformers for its models, and for what prepares their input.
    auto_model: ClassVar[str]
    auto_processor: ClassVar[str] = "AutoTokenizer"
    columns: ClassVar[Columns]
    # The share of the layers that learn, the last ones, unless the founder says otherwise.
    learning_share: ClassVar[float] = 1 / 3
    # Its learning rate, as a share of the usual one.
    rate_share: ClassVar[float] = 1.0
    # Examples in a step.
    batch: ClassVar[int] = 16
    # Held-out examples that are answered for its metrics; None: all that are measured.
    answered: ClassVar[int | None] = None

    def __init__(self, config: Mapping[str, Any], files: Path) -> None:
        """files: the directory with those of the processor."""
        self.config, self.files = config, files
        named = {int(number): name for number, name in config.get("id2label", {}).items()}
        self.labels: list[str] = [named[number] for number in sorted(named)]
        self.label_numbers = {label: number for number, label in named.items()}

    @cached_property
    def processor(self) -> Any:
        """Tokenizer, image processor, or both for sound."""
        import transformers

        return getattr(transformers, self.auto_processor).from_pretrained(
            self.files, local_files_only=True, trust_remote_code=False
        )

    def checked(self, given: Any, wanted: Any) -> tuple[Any, Any]:
        """An example as the other methods take it; raises ValueError if it cannot be learned."""
        return text_of(given), text_of(wanted)

    def labels_in(self, wanted: Any) -> Sequence[str]:
        """The labels that an example uses."""
        return ()

    def outputs_for(self, labels: Sequence[str]) -> list[str]:
        """What a model has to tell apart for these labels."""
        return [*labels]

    @abstractmethod
    def encode(self, given: Sequence[Any], wanted: Sequence[Any]) -> Tensors:
        """What the model takes for some examples; padded at the end."""

    def loss(self, output: Any, tensors: Tensors) -> torch.Tensor:
        """The mean loss, from what the model has returned for them."""
        loss: torch.Tensor = output.loss
        return loss

    @abstractmethod
    def judged(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[Any, Any]]:
        """What the model says, and what is right, for each example."""

    @abstractmethod
    def metrics(self, said: Sequence[Any], right: Sequence[Any]) -> dict[str, float]:
        """What people in the field expect to read of these."""

    @abstractmethod
    def answer(self, module: Any, given: Any) -> Any:
        """What `pipeline` returns for one input; raises ValueError."""

    def tokenized(self, texts: Sequence[Any] | None = None, **how: Any) -> Any:
        """A padded batch of texts."""
        most = min(
            TOKENS_MAX,
            self.processor.model_max_length,
            self.config.get("max_position_embeddings", TOKENS_MAX),
        )
        return self.processor(
            texts and list(texts),
            padding=True,
            padding_side="right",
            truncation=True,
            max_length=most,
            return_tensors="pt",
            **how,
        )


def text_of(value: Any) -> str:
    """A cell as text; raises ValueError if it has none."""
    if isinstance(value, list | dict | bytes):
        raise ValueError("several values, where one text is needed")
    text = "" if value is None else as_seen(value).replace("\r\n", "\n").strip()
    if not text:
        raise ValueError("a text or a label is missing")
    # Half an emoji is nothing that a tokenizer takes.
    return text.encode(errors="ignore").decode()


def f1_scores(said: set[tuple[Any, ...]], right: set[tuple[Any, ...]]) -> dict[str, float]:
    """F1 of each label, the worst first, and their mean. Each finding is its label and place."""
    hits = Counter(each[0] for each in said & right)
    both = Counter(each[0] for each in (*said, *right))
    scores = sorted((2 * hits[label] / count, f"f1/{label}") for label, count in both.items())
    return {"f1": fmean([score for score, _ in scores] or [1.0])} | {n: s for s, n in scores}
