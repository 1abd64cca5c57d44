"""DP-SGD for classifiers. Examples with the same record ID form one record."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache

import torch

from shoal.training.data.examples import Example
from shoal.training.privacy.record_gradients import STATES, Numbers, RecordGradients, Tensors
from shoal.training.scores import batched
from shoal.training.tasks.model import BuiltinModel


def by_record(examples: Iterable[Example]) -> list[list[Example]]:
    """Group examples by record. An example without a record ID is a record by itself."""
    records = defaultdict[str | int, list[Example]](list)
    for number, each in enumerate(examples):
        records[each.record or number].append(each)
    return [*records.values()]


class ExampleGradients(RecordGradients):
    """The loss of a record is that of one of its examples, chosen at random."""

    _model: BuiltinModel

    def __init__(
        self, model: BuiltinModel, examples: Iterable[Example], clip: float, at_once: int = 0
    ) -> None:
        super().__init__(model, clip, at_once, model.task.batch_range[1])
        self._records = by_record(examples)
        self.count = len(self._records)
        self._length = cache(self._count_tokens)

    def groups(self, records: Numbers) -> Iterator[Tensors]:
        # Texts of equal length need no attention mask, which Transformers inspects in ways that
        # vmap does not support.
        by_length = defaultdict[int, list[Example]](list)
        for record, draw in zip(records, self._random.uniform(len(records)), strict=True):
            example = self._records[record][int(draw * len(self._records[record]))]
            is_text = isinstance(example.inputs, str)
            by_length[self._length(example.inputs) if is_text else 0].append(example)
        for examples in (
            part for each in by_length.values() for part in batched(each, self.at_once)
        ):
            group = self._model.encode(examples)
            group.pop("attention_mask", None)
            states = self._model.cached_states(examples, group)
            yield group if states is None else group | {STATES: states}

    def _count_tokens(self, text: str) -> int:
        return int(self._model.task.tokenized([text])["input_ids"].numel())

    def _loss(self, values: Tensors, record: Tensors) -> torch.Tensor:
        tensors = {name: each[None] for name, each in record.items()}
        with self._model.replaying(tensors.pop(STATES, None)):
            return self._model.task.loss(self._output(values, **tensors), tensors)
