"""Adapt a built-in task to the Task interface, so that a mesh trains it like any other."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from shoal.training.data.examples import Example
from shoal.training.models.activation_cache import RememberedStates, is_frozen
from shoal.training.models.config import ADAPTER_PREFIX, is_by_epochs
from shoal.training.models.flat_model import KEPT_TENSORS
from shoal.training.models.lora import Lora
from shoal.training.scores import Score
from shoal.training.task import Task
from shoal.training.tasks.base import Kind, Tensors
from shoal.training.tasks.dataset import Read, read_examples
from shoal.training.tasks.fixed_head import initialise
from shoal.training.tasks.modules import module_of
from shoal.training.user.task_workload import TaskModel

EAGER_TOKENS_MAX = 128


class Batch(NamedTuple):
    """The raw inputs of a batch, its encoded tensors and its raw targets."""

    inputs: Sequence[Any]
    tensors: Tensors
    targets: Sequence[Any]


class KindTask(Task):
    """`weights` is the directory of the initial weights, or None if the mesh supplies them all."""

    def __init__(self, kind: Kind, weights: Path | None = None, lora: Lora | None = None) -> None:
        super().__init__(kind.config)
        self.kind, self._weights, self.lora = kind, weights, lora
        # The name of the layer to initialise. It is set only while a mesh is being created.
        self.new_output_layer: str | None = None
        # Keyed by data source.
        self.sources: dict[str, Read] = {}
        self._remembered: RememberedStates | None = None
        self._frozen_modules: list[torch.nn.Module] = []
        self.in_bfloat16 = False
        # The attention implementation that the model or the settings chose.
        self._attention = ""

    def build(self) -> Any:
        self._remembered = None
        module = module_of(self.kind, self._weights, self.lora)
        if self.new_output_layer is not None:
            initialise(module.get_submodule(self.new_output_layer))
        return module

    def read(self, source: str) -> Any:
        if source not in self.sources:
            self.sources[source] = read_examples(self.kind, source)
        return self.sources[source].divided()

    def collate(self, examples: Sequence[Example]) -> Batch:
        inputs, targets = [each.inputs for each in examples], [each.target for each in examples]
        return Batch(inputs, self.kind.encode(inputs, targets), targets)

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
                total += len(batch.inputs) * float(kind.loss(output, batch.tensors))
                count += len(batch.inputs)
                if limit is None or len(pairs) < limit:
                    pairs += self._judged(module, output, batch)
        score = kind.metrics(*zip(*pairs, strict=True))
        means = {"loss": total / count, **score.means}
        return Score(means, count, score.labels, len(pairs) if len(pairs) < count else 0)

    def _judged(self, module: Any, output: Any, batch: Batch) -> Iterator[tuple[Any, Any]]:
        for row, (prediction, reference) in enumerate(
            self.kind.judged(module, output, batch.tensors)
        ):
            yield prediction, batch.targets[row] if reference is None else reference

    @contextmanager
    def computed(self, module: Any, batch: Batch) -> Iterator[Any]:
        """Yield the module's output. Within the context, further calls reuse cached activations."""
        lower = self.prepared(module)
        if self.in_bfloat16 and "input_ids" in batch.tensors:
            self._choose_attention(module, batch.tensors["input_ids"].shape[1])
        # Cached casts would lack gradients, since the activation cache is checked without them.
        autocast = torch.autocast("cpu", torch.bfloat16, self.in_bfloat16, cache_enabled=False)
        with autocast, lower.passing(lower.states(batch.inputs, batch.tensors)):
            yield module(**batch.tensors)

    def _choose_attention(self, module: Any, tokens: int) -> None:
        """Use eager attention for short sequences, where SDPA's CPU kernel is slow in bfloat16."""
        self._attention = self._attention or module.config._attn_implementation
        wanted = "eager" if tokens <= EAGER_TOKENS_MAX else self._attention
        if self._attention == "sdpa" and wanted != module.config._attn_implementation:
            module.set_attn_implementation(wanted)

    def prepared(self, module: Any) -> RememberedStates:
        """Put frozen modules into evaluation mode and return the activation cache."""
        if self._remembered is None:
            self._remembered = RememberedStates(module)
            # Running statistics cannot be aggregated across members, so they stay fixed.
            self._frozen_modules = [
                each for each in module.modules() if isinstance(each, _BatchNorm) or is_frozen(each)
            ]
        for each in self._frozen_modules:
            if each.training:
                each.eval()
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

    @property
    def frozen_tensors(self) -> int:
        return len(self.kept_of(self.module)) if is_by_epochs(self.task.config) else 0

    def use_bfloat16_if_faster(self) -> None:
        """Compute products in bfloat16. Weights, gradients and moments stay in float32."""
        self.task.in_bfloat16 = is_by_epochs(self.task.config) and self.is_faster_in_bfloat16
