"""Adapt a built-in task to the Task interface, so that a mesh trains it like any other."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from shoal.training.flat_model import ADAPTER_PREFIX, KEPT_TENSORS
from shoal.training.kinds.examples import Read, read_examples
from shoal.training.kinds.kind import Kind, Tensors
from shoal.training.kinds.modules import module_of
from shoal.training.kinds.remembered import RememberedStates, is_frozen
from shoal.training.kinds.tables import Pair
from shoal.training.lora import Lora
from shoal.training.scores import Score
from shoal.training.task import Task
from shoal.training.task_training import TaskModel


class Batch(NamedTuple):
    """The raw inputs of a batch and their encoded tensors."""

    given: Sequence[Any]
    tensors: Tensors


class KindTask(Task):
    """`weights` is the directory of the initial weights, or None if the mesh supplies them all."""

    def __init__(self, kind: Kind, weights: Path | None = None, lora: Lora | None = None) -> None:
        super().__init__(kind.config)
        self.kind, self._weights, self.lora = kind, weights, lora
        # Keyed by data source.
        self.sources: dict[str, Read] = {}
        self._remembered: RememberedStates | None = None

    def build(self) -> Any:
        self._remembered = None
        return module_of(self.kind, self._weights, self.lora)

    def read(self, source: str) -> Any:
        if source not in self.sources:
            self.sources[source] = read_examples(self.kind, source)
        return self.sources[source].divided()

    def collate(self, examples: Sequence[Pair]) -> Batch:
        given = [each.given for each in examples]
        return Batch(given, self.kind.encode(given, [each.wanted for each in examples]))

    def loss(self, module: Any, batch: Batch) -> torch.Tensor:
        with self.computed(module, batch) as output:
            return self.kind.loss(output, batch.tensors)

    def evaluate(
        self, module: Any, batches: Iterable[Batch], generated: int | None = None
    ) -> Score:
        """Score the batches. Slow tasks make predictions for only the first `generated` examples,
        by default `kind.answered`."""
        kind, total, count, pairs = self.kind, 0.0, 0, list[tuple[Any, Any]]()
        limit = generated or kind.answered
        for batch in batches:
            with self.computed(module, batch) as output:
                total += len(batch.given) * float(kind.loss(output, batch.tensors))
                count += len(batch.given)
                if limit is None or len(pairs) < limit:
                    pairs += kind.judged(module, output, batch.tensors)
        score = kind.metrics(*zip(*pairs, strict=True))
        means = {"loss": total / count, **score.means}
        return Score(means, count, score.labels, len(pairs) if len(pairs) < count else 0)

    @contextmanager
    def computed(self, module: Any, batch: Batch) -> Iterator[Any]:
        """Yield the module's output. Within the context, further calls reuse cached activations."""
        lower = self.prepared(module)
        with lower.passing(lower.states(*batch)):
            yield module(**batch.tensors)

    def prepared(self, module: Any) -> RememberedStates:
        """Put frozen modules into evaluation mode and return the activation cache."""
        for each in module.modules():
            # Running statistics cannot be aggregated across members, so they stay fixed.
            if each.training and (isinstance(each, _BatchNorm) or is_frozen(each)):
                each.eval()
        self._remembered = self._remembered or RememberedStates(module)
        return self._remembered


class KindModel(TaskModel):
    """The module of a built-in task, as one flat parameter vector."""

    task: KindTask

    def __init__(self, task: KindTask, seed: int, device: torch.device | None = None) -> None:
        super().__init__(task, seed, device)
        if task.lora is not None:
            # PEFT saves the head under the same prefix as the adapters.
            self._named = [
                (ADAPTER_PREFIX + name.removeprefix(ADAPTER_PREFIX), each)
                for name, each in self._named
            ]

    def kept_of(self, module: Any) -> Sequence[str]:
        return [*self.task.config.get(KEPT_TENSORS, ())]
