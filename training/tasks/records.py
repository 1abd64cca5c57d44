"""DP-SGD for classifiers. Examples with the same record ID form one record."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache

import torch

from shoal.training.data.examples import Example
from shoal.training.models.inspection import watching
from shoal.training.privacy.record_gradients import STATES, Numbers, RecordGradients, Tensors
from shoal.training.scores import batched
from shoal.training.tasks.classification import Classifier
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
        model, task, teacher = self._model, self._model.task, self._model.teacher
        with model.replaying(tensors.pop(STATES, None)):
            with watching(model.output_layer) as seen:
                loss = task.loss(output := self._output(values, **tensors), tensors)
            if teacher is None:
                return loss
            with torch.no_grad(), watching(model.output_layer) as seen_first:
                first = self._output(self._initial, **tensors)
        is_known = task.is_predicted(first, tensors, ())
        features = task.features_of(seen, output, tensors)
        pull = teacher.pull(features, task.features_of(seen_first, first, tensors), is_known)
        # The output layer is trained too, and a record's own label would lower the absent ones.
        assert isinstance(task, Classifier), "only classifiers support differential privacy"
        kept = task.loss_towards(output.logits.float(), first.logits.float())
        return pull + torch.where(is_known[0], kept - kept.detach() + loss.detach(), loss)
