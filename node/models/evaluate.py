"""`shoal evaluate`: score a checkpoint on all of a data source, with the readers of training."""

import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.common.terminal import printable
from shoal.node.models.model_files import read_configuration
from shoal.node.models.open_model import open_kind, open_model, own_base, own_settings
from shoal.node.settings.hub import local_data
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.telemetry.validation_text import describe_metrics
from shoal.training.data.conversations import Conversation
from shoal.training.data.documents import FileDocuments
from shoal.training.lm.corpus import batches, documents_of
from shoal.training.lm.encoding import DocumentEncoder
from shoal.training.lm.packing import Packed
from shoal.training.models.config import KIND, is_by_programs, is_masked_lm
from shoal.training.scores import Score
from shoal.training.scoring import every_token, score_examples, score_task, score_tokens
from shoal.training.tasks.dataset import read_examples
from shoal.training.tasks.model import KindTask
from shoal.training.tasks.modules import module_of
from shoal.training.tasks.registry import KINDS
from shoal.training.user.installed_tasks import task_errors
from shoal.training.user.task_name import TaskName
from shoal.training.user.task_workload import moved, open_task

# The context of a language model that belongs to no node on this machine.
SEQUENCE = 512
TOKENS_PER_BATCH = 1024
WORST_LABELS_SHOWN = 5
# The built-in task of a plain transformers model, by the end of its class name.
TASKS_BY_CLASS = {
    "ForSequenceClassification": "text-classification",
    "ForTokenClassification": "token-classification",
    "ForImageClassification": "image-classification",
}


class Result(NamedTuple):
    """A checkpoint's score. `skipped` says for each file why rows were unusable."""

    checkpoint: Path
    data: str
    score: Score
    skipped: Mapping[str, str]
    # The context length of a language model; 0 for other models.
    sequence: int = 0

    @property
    def unit(self) -> str:
        """What `score.count` counts."""
        return "tokens" if self.sequence else "examples"

    def lines(self) -> list[str]:
        """Describe it for the terminal."""
        context = f" (sequence length {self.sequence:,})" if self.sequence else ""
        labels = [name for name in self.score if name.startswith("f1/")]
        worst = ", ".join(
            f"{name.removeprefix('f1/'):.60} {self.score[name]:.3f}"
            for name in labels[:WORST_LABELS_SHOWN]
        )
        size = f"{self.score.count:,} {self.unit}"
        lines = [
            f"Evaluated {self.checkpoint} on {size} of {self.data}{context}",
            describe_metrics(self.score.summary),
            *([f"Labels with the lowest F1: {worst}"] if len(labels) > 1 else []),
            *(f"Not scored, in {file}: {why}" for file, why in self.skipped.items()),
        ]
        return [*map(printable, lines)]

    def as_plain(self) -> dict[str, object]:
        """Return it as JSON."""
        return {
            "checkpoint": str(self.checkpoint),
            "data": self.data,
            "count": self.score.count,
            "unit": self.unit,
            "sequence": self.sequence or None,
            "metrics": self.score.summary,
            "labels": {
                name: {**each._asdict(), "f1": each.f1} for name, each in self.score.labels.items()
            },
            "skipped": dict(self.skipped),
        }


@torch.no_grad()
def evaluate(
    checkpoint: Path,
    data: str,
    *,
    base: Path | None = None,
    task: str | None = None,
    sequence: int | None = None,
    device: torch.device,
) -> Result:
    """Score a checkpoint, or a plain transformers model; raises UserError or TrainingError.

    Args:
        base: The base model of adapters. By default, that of the checkpoint's node.
        task: A built-in task for a plain transformers model, or module:Class for a user task.
        sequence: A language model's context. By default, the length that its node trains with.
    """
    config, base = read_configuration(checkpoint), own_base(checkpoint, base)
    train = settings.train if (settings := own_settings(checkpoint)) else None
    if TaskName.of(config) is not None:
        return _evaluate_user_task(checkpoint, config, data, task, train, device)
    if task is not None and task not in KINDS:
        raise UserError(f"--task {task} is not a built-in task; use one of {', '.join(KINDS)}")
    architecture = "".join(map(str, config.get("architectures") or ()))
    task = task or next(
        (n for end, n in TASKS_BY_CLASS.items() if architecture.endswith(end)), None
    )
    if KIND in config:
        kind, module = open_kind(checkpoint, base)
    elif task is not None:
        kind = KINDS[task](config, checkpoint)
        module = module_of(kind, checkpoint, None).eval()
    elif is_by_programs(config) and not architecture.endswith(("LM", "LMHeadModel")):
        raise UserError(
            f"{checkpoint} was trained by a user program, so Shoal does not know its data format "
            "or its loss. Load the weights in that program to evaluate them"
        )
    else:
        return _evaluate_language_model(checkpoint, config, data, base, sequence, train, device)
    report_progress("reading the data")
    found = read_examples(kind, local_data(data))
    report_progress(f"scoring {len(found.pairs):,} examples")
    # Without frozen layers the task fills no activation cache, which a single pass would not use.
    module.to(device).requires_grad_()
    score = score_examples(KindTask(kind), module, found.pairs, batch=kind.batch)
    return Result(checkpoint, data, score, found.report.left_out)


def _evaluate_user_task(
    checkpoint: Path,
    config: Mapping[str, Any],
    data: str,
    named: str | None,
    train: TrainSettings | None,
    device: torch.device,
) -> Result:
    model = open_task(checkpoint, config, named or (train and train.task) or None)
    task = model.task
    with task_errors(type(task).__name__):
        examples: Any = torch.utils.data.ConcatDataset(task.read(data))
    if not (count := len(examples)):
        raise UserError(f"{data} holds no examples for the task {type(task).__name__}")
    # `Task.evaluate` expects batches of equal size, and no example may be dropped.
    size = max(n for n in range(1, (train or TrainSettings()).batch + 1) if count % n == 0)
    parts = (
        moved(task.collate([examples[index] for index in range(start, start + size)]), device)
        for start in range(0, count, size)
    )
    return Result(checkpoint, data, score_task(task, model.module.to(device), parts, count), {})


def _evaluate_language_model(
    checkpoint: Path,
    config: Mapping[str, Any],
    data: str,
    base: Path | None,
    sequence: int | None,
    train: TrainSettings | None,
    device: torch.device,
) -> Result:
    documents = documents_of(local_data(data))
    model, tokenizer = open_model(checkpoint, base)
    model.module.to(device).eval()
    model.device, model.in_parts = device, True
    context = model.context_length
    if sequence and context and sequence > context:
        raise UserError(f"--sequence {sequence} exceeds the model's context of {context} tokens")
    length = sequence or (train.sequence if train else min(SEQUENCE, context or SEQUENCE))
    encoder = DocumentEncoder(tokenizer, one_stream=is_masked_lm(config))
    score = score_tokens(model, _token_batches(documents, encoder, length))
    skipped = dict(documents.report.left_out) if isinstance(documents, FileDocuments) else {}
    for why, count in encoder.refused.items():
        skipped[f"{count:,} conversations"] = why
    if not score.count:
        reason = "".join(f": {why}" for why in [*skipped.values()][:1])
        raise UserError(f"{data} holds no text that the model can be scored on{reason}")
    # A larger loss would overflow.
    means = {**score.means, "perplexity": math.exp(min(score["loss"], 700))}
    return Result(checkpoint, data, Score(means, score.count), skipped, length)


def _token_batches(
    documents: Iterable[Any], encoder: DocumentEncoder, sequence: int
) -> Iterator[torch.Tensor | Packed]:
    """Tokenize the documents a few at a time, so that a large file need not fit into memory."""
    done = 0
    for group in batches(documents):
        report_progress(f"scoring, {done:,} documents done")
        done += len(group)
        tokens, marks = map(np.concatenate, zip(*encoder.encode(group), strict=True))
        has_conversations = any(isinstance(each, Conversation) for each in group)
        # As in training, plain text is one stream unless the tokenizer marks where documents end.
        is_stream = encoder.one_stream or not (encoder.tokenizer.separates or has_conversations)
        if len(tokens):
            size = max(1, TOKENS_PER_BATCH // sequence)
            yield from every_token(
                tokens, None if is_stream else marks, batch=size, sequence=sequence
            )
