"""Score a model on a sample of its validation data, or on all of some data.

Intermediate checkpoints are scored on a small sample that is the same every time, so they can be
compared cheaply. The last checkpoint of a run and `shoal evaluate` use all of the data. The caller
loads the weights and disables gradients.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, TypeVar

import numpy as np
import torch

from shoal.training.data.examples import Example
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, Source, windows
from shoal.training.lm.corpus_activations import CorpusActivations
from shoal.training.lm.encoding import LEARNED, Marks
from shoal.training.lm.evaluation import MASK_SEED, held_out_batches
from shoal.training.lm.packing import Packed, Window, packed_windows, split_into_windows
from shoal.training.lm.tokenizer import Tokens
from shoal.training.models.flat_model import FlatModel
from shoal.training.scores import Score
from shoal.training.task import Task
from shoal.training.tasks.model import KindTask
from shoal.training.user.installed_tasks import task_errors
from shoal.training.user.task_workload import Examples, TaskModel, moved

T = TypeVar("T")

# A full evaluation of more validation data than this uses an evenly spaced sample of this size.
FULL_EXAMPLES_MAX = 10_000
FULL_TOKENS_MAX = 1 << 18
# Generation is slow, so a full evaluation generates only this many times the usual number of texts.
FULL_GENERATED_TIMES = 4


def score_validation(
    model: FlatModel, source: Source, *, batches: int, batch: int, sequence: int, full: bool
) -> Score:
    """Score `batches` batches of a source's validation data, or all of it if `full` is set.

    Raises TrainingError if the loss is not finite.
    """
    if isinstance(source, Corpus):
        return score_tokens(model, _token_batches(source, batches, batch, sequence, full=full))
    assert isinstance(source, Examples) and isinstance(model, TaskModel)
    limit = max(FULL_EXAMPLES_MAX if full else 0, batches * batch)
    if not isinstance(task := model.task, KindTask):
        parts = source.to_measure(limit // batch, batch, model)
        return score_task(task, model.module, parts, source.measured_count(limit // batch, batch))
    generated = task.kind.answered and task.kind.answered * (FULL_GENERATED_TIMES if full else 1)
    held_out: Any = source.held_out
    examples = [held_out[index] for index in _spaced(len(held_out), limit)]
    return score_examples(task, model.module, examples, batch=batch, generated=generated)


def score_examples(
    task: KindTask,
    module: Any,
    examples: Sequence[Example],
    *,
    batch: int,
    generated: int | None = None,
) -> Score:
    """Score a built-in task's module on all of these examples; raises TrainingError.

    Args:
        generated: Make predictions for only this many of the examples. None predicts all.
    """
    chosen = {*_spaced(len(examples), generated or len(examples))}
    groups: dict[bool, list[Example]] = {True: [], False: []}
    for index, example in enumerate(examples):
        groups[index in chosen].append(example)
    # Texts of similar length need little padding.
    batches = (
        moved(task.collate(part), module.device)
        for group in groups.values()
        for part in _batched(sorted(group, key=_length), batch)
    )
    with task_errors(task.kind.name):
        score = task.evaluate(module, batches, len(chosen))
    return replace(score, means=_checked(score.means))


def _length(example: Example) -> int:
    return len(example.inputs) if isinstance(example.inputs, str) else 0


def score_task(task: Task, module: torch.nn.Module, batches: Iterable[Any], count: int) -> Score:
    """Score a user task's module on batches that hold `count` examples; raises TrainingError."""
    with task_errors(type(task).__name__):
        found = {name: float(value) for name, value in dict(task.evaluate(module, batches)).items()}
    return Score(_checked(found), count)


def score_tokens(model: FlatModel, batches: Iterable[torch.Tensor | Packed]) -> Score:
    """Return a language model's loss in nats per token; raises TrainingError."""
    total, count, masks = 0.0, 0, np.random.default_rng(MASK_SEED)
    for part in batches:
        tokens = part.learned if isinstance(part, Packed) else part[:, 1:].numel()
        total += tokens * float(model.loss(part, masks))
        count += tokens
    return Score(_checked({"loss": total / max(1, count)}), count)


def every_token(
    tokens: Tokens,
    marks: Marks | None,
    *,
    batch: int,
    sequence: int,
    cache: CorpusActivations | None = None,
) -> Iterator[torch.Tensor | Packed]:
    """Yield batches in which each token that a model trains on is predicted exactly once.

    Args:
        marks: The marks of separate documents, or None for one stream of text.
        cache: The activation cache of these tokens.
    """
    if marks is not None:
        for rows in _batched(_document_rows(marks, sequence, is_cached=cache is not None), batch):
            yield packed_windows(tokens, marks, rows, sequence, cache)
        return
    whole, rest = divmod(len(tokens) - 1, sequence)
    for starts in _batched(range(0, whole * sequence, sequence), batch):
        yield windows(tokens, np.array(starts), sequence)
    if rest:
        yield windows(tokens, np.array([whole * sequence]), rest)


def _document_rows(marks: Marks, sequence: int, *, is_cached: bool) -> Iterator[list[Window]]:
    """Pack the documents in order into sequences. Long ones are split, as they are in training."""
    row, free = list[Window](), sequence
    for begin, end in zip(
        *map(np.ndarray.tolist, split_into_windows(marks, sequence)), strict=True
    ):
        if not _has_targets(marks, begin, end):
            continue
        # As in training, an answer after a long prompt gets a full context. The activation cache
        # holds only the original windows.
        if not (is_cached or marks[begin] or _has_targets(marks, end - sequence, begin)):
            begin = max(0, end - sequence)
        if end - begin > free:
            yield row
            row, free = [], sequence
        row.append(Window(begin, end))
        free -= end - begin
    if row:
        yield row


def _has_targets(marks: Marks, begin: int, end: int) -> bool:
    return bool((marks[begin + 1 : end + 1] == LEARNED).any())


def _token_batches(
    corpus: Corpus, batches: int, batch: int, sequence: int, *, full: bool
) -> Iterator[torch.Tensor | Packed]:
    tokens, marks = corpus.held_out, corpus.held_out_marks
    cache = corpus.remembered and corpus.remembered[1]
    if full and len(tokens) <= FULL_TOKENS_MAX:
        return every_token(tokens, marks, batch=batch, sequence=sequence, cache=cache)
    return held_out_batches(
        tokens,
        batches=max(batches, FULL_TOKENS_MAX // (batch * sequence) if full else 0),
        batch=batch,
        sequence=sequence,
        marks=marks,
        text=cache,
    )


def _checked(metrics: Mapping[str, float]) -> dict[str, float]:
    if not math.isfinite(metrics.get("loss", math.nan)):
        raise TrainingError(
            "the validation loss is NaN or infinite; training has diverged, so try a lower "
            "learning rate"
        )
    return {str(name): float(value) for name, value in metrics.items() if math.isfinite(value)}


def _spaced(count: int, limit: int) -> list[int]:
    """Return up to `limit` evenly spaced indices below `count`."""
    return [int(index) for index in np.linspace(0, count - 1, min(count, limit)).round()]


def _batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    return iter(lambda: [*islice(remaining, size)], [])
