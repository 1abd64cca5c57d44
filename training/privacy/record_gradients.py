"""Per-record gradients, clipped to a common norm.

torch.func computes the gradients of several records at once. Adding or removing a record changes
their sum by at most the clipping norm, which is the sensitivity that the noise must cover.

Source: Abadi et al., Deep Learning with Differential Privacy (2016).
"""

import warnings
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import Any, cast

import torch
from torch.func import functional_call, grad_and_value, vmap
from torch.nn import functional

from shoal.training.data.examples import Example
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, Source
from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.models.flat_model import FlatModel
from shoal.training.privacy.records import Numbers, Records, Rows, by_record
from shoal.training.privacy.secure_random import SecureRandom
from shoal.training.tasks.base import Tensors
from shoal.training.tasks.model import KindModel
from shoal.training.user.task_workload import moved

# Limits on the records that are computed together: gradient memory and tokens.
GRADIENT_BYTES = 96 << 20
TOKENS = 4096
# The key of the frozen layers' cached activations among a record's tensors.
STATES = "cached activations"


class RecordGradients(ABC):
    """Accumulates the clipped gradients of a member's records in `model.gradient`."""

    # The number of records.
    count: int

    def __init__(self, model: FlatModel, clip: float, at_once: int, usual: int) -> None:
        """`at_once` is the number of records per pass; 0 means `usual`, if memory allows."""
        fitting = GRADIENT_BYTES // (4 * len(model.gradient))
        self.at_once = at_once or max(1, min(usual, fitting))
        self._model, self._clip = model, clip
        self._numbers = SecureRandom()
        trained = {id(each) for each in model.trained()}
        self._parameters = {
            name: each for name, each in model.module.named_parameters() if id(each) in trained
        }
        self._gradients = vmap(
            grad_and_value(self._loss), in_dims=(None, 0), randomness="different"
        )

    @abstractmethod
    def groups(self, records: Numbers) -> Iterator[Tensors]:
        """Yield the inputs of `add` for these records. Each record is one row of one group."""

    @abstractmethod
    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        """Return the loss of one row, with `values` as the trainable weights."""

    def add(self, group: Tensors) -> torch.Tensor:
        """Accumulate the gradients of a group of records and return the sum of their losses.

        Raises TrainingError if the model does not support per-record gradients.
        """
        # Under vmap, PyTorch computes attention record by record, which is fast enough.
        warnings.filterwarnings("ignore", message="There is a performance drop")
        values = {name: each.detach() for name, each in self._parameters.items()}
        try:
            gradients, losses = self._gradients(values, moved(group, self._model.device))
        except RuntimeError as error:
            if isinstance(error, torch.OutOfMemoryError):
                raise
            why = " ".join(str(error).split())[:300]
            raise TrainingError(
                f"{type(self._model.module).__name__} cannot be trained with differential "
                f"privacy, because its per-record gradients cannot be computed: {why}"
            ) from None
        squares = [each.flatten(1).square().sum(1) for each in gradients.values()]
        norms = torch.stack(squares).sum(0).sqrt()
        # A record with a non-finite gradient is ignored. Multiplying by 0 alone would leave NaN.
        is_finite = norms.isfinite()
        factors = torch.where(is_finite, (self._clip / norms).clamp(max=1.0), 0.0)
        all_finite = bool(is_finite.all())
        for name, each in gradients.items():
            if not all_finite:
                each = each.nan_to_num(0.0, 0.0, 0.0)
            total = self._parameters[name].grad
            assert total is not None, "gradients are permanent views (flat_model.py)"
            total.add_(torch.tensordot(factors, each, dims=1))
        total_loss: torch.Tensor = losses.nan_to_num(0.0, 0.0, 0.0).sum()
        return total_loss

    def _output(self, values: Tensors, **given: Any) -> Any:
        with torch.autocast("cuda", torch.bfloat16, enabled=self._model.device.type == "cuda"):
            return functional_call(self._model.module, values, kwargs=given)


class TextGradients(RecordGradients):
    """For a causal language model: the loss of a record is the mean over its tokens."""

    def __init__(
        self, model: FlatModel, corpus: Corpus, clip: float, sequence: int, at_once: int
    ) -> None:
        super().__init__(model, clip, at_once, TOKENS // sequence)
        self.records, self._sequence = Records(corpus, self._numbers), sequence
        self.count = len(self.records)
        self._remembered = corpus.remembered and corpus.remembered[0]

    def groups(self, records: Numbers) -> Iterator[Tensors]:
        return map(self.group, self.records.rows(records, self._sequence, self.at_once))

    def group(self, rows: Rows) -> Tensors:
        """Build a group from rows. The output layer runs only at positions that have a label."""
        is_idle = rows.asked == IGNORE_INDEX
        where = is_idle.argsort(dim=1, stable=True)[:, : max(1, int((~is_idle).sum(1).max()))]
        group = {"shown": rows.shown, "where": where, "asked": rows.asked.gather(1, where)}
        if self._remembered is not None:
            group[STATES] = self._remembered.states(rows.places)
        return group

    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        model, text, asked = self._model, self._remembered, record["asked"]
        further: dict[str, Any] = {"use_cache": False} if model.may_cache else {}
        if model.picks_logits:
            further["logits_to_keep"] = record["where"]
        with nullcontext() if text is None else text.lower.giving(record[STATES]):
            logits = self._output(values, input_ids=record["shown"][None], **further).logits[0]
        if not model.picks_logits:
            logits = logits[record["where"]]
        total = functional.cross_entropy(
            logits.float(), asked, ignore_index=IGNORE_INDEX, reduction="sum"
        )
        return total / (asked != IGNORE_INDEX).sum().clamp(min=1)


class ExampleGradients(RecordGradients):
    """For a classifier: the loss of a record is that of one of its examples, chosen at random."""

    def __init__(
        self, model: KindModel, examples: Sequence[Example], clip: float, at_once: int
    ) -> None:
        super().__init__(model, clip, at_once, model.task.kind.batch)
        self._task, self._records = model.task, by_record(examples)
        self.count = len(self._records)

    def groups(self, records: Numbers) -> Iterator[Tensors]:
        # Texts of equal length need no attention mask, which Transformers inspects in ways that
        # vmap does not support.
        by_length = defaultdict[int, list[Example]](list)
        for record, chance in zip(records, self._numbers.uniform(len(records)), strict=True):
            example = self._records[record][int(chance * len(self._records[record]))]
            by_length[self._length(example)].append(example)
        self._lower = self._task.prepared(self._model.module)
        for alike in by_length.values():
            for first in range(0, len(alike), self.at_once):
                given, group, _ = self._task.collate(alike[first : first + self.at_once])
                group.pop("attention_mask", None)
                states = self._lower.states(given, moved(group, self._model.device))
                yield group if states is None else group | {STATES: states}

    def _length(self, example: Example) -> int:
        if not isinstance(example.inputs, str):
            return 0
        return int(self._task.kind.tokenized([example.inputs])["input_ids"].numel())

    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        tensors = {name: each[None] for name, each in record.items()}
        with self._lower.passing(tensors.pop(STATES, None)):
            return self._task.kind.loss(self._output(values, **tensors), tensors)


def record_gradients(
    model: FlatModel, source: Source, clip: float, *, sequence: int, at_once: int = 0
) -> RecordGradients:
    """Return the per-record gradient computation for a model and its data.

    `sequence` is the number of tokens per record in a step. Raises TrainingError if the data is not
    divided into records.
    """
    if isinstance(source, Corpus):
        return TextGradients(model, source, clip, sequence, at_once)
    assert isinstance(model, KindModel), "other tasks have no records"
    return ExampleGradients(model, cast(Sequence[Example], source.train), clip, at_once)
