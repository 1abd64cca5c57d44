"""Validate and count a member's examples, and split them into training and held-out sets."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from shoal.training.data.examples import Example, ExampleReader
from shoal.training.data.report import Report
from shoal.training.data.split import EXAMPLES_SHARE, content_hash, is_held_out
from shoal.training.errors import TrainingError
from shoal.training.tasks.base import BuiltinTask
from shoal.training.workload import Preview

# All examples are kept in memory, except images and audio that are stored in separate files.
EXAMPLES_MAX = 5_000_000
LABELS_SHOWN = 20


@dataclass
class Dataset:
    """The examples of a data source, their label counts, and a report of what was skipped."""

    report: Report
    examples: list[Example] = field(default_factory=list)
    labels: Counter[str] = field(default_factory=Counter)
    is_shared = False

    @cached_property
    def held_out(self) -> list[Example]:
        """The validation examples: those with a low hash, or else the last one."""
        low = [*filter(_has_low_hash, self.examples)]
        return low if 0 < len(low) < len(self.examples) else self.examples[-1:]

    @cached_property
    def train(self) -> list[Example]:
        """The other examples."""
        held_out = {*map(id, self.held_out)}
        return [each for each in self.examples if id(each) not in held_out]


def read_examples(task: BuiltinTask, source: str) -> Dataset:
    """Read a source. If the model already has labels, examples with other labels are skipped.

    Raises TrainingError if the source is unreadable or has fewer than two usable examples.
    """
    reader = ExampleReader(source, task.columns)
    dataset, refused, first = Dataset(reader.report), Counter[Path](), dict[Path, str]()
    for example in reader:
        try:
            inputs, target = task.validated(example.inputs, example.target)
            _require_known(task, task.labels_in(target))
        except TrainingError:
            raise
        except ValueError as error:
            refused[example.file] += 1
            first.setdefault(
                example.file, f"{error} (row {example.row})" if example.row else str(error)
            )
            continue
        dataset.examples.append(example._replace(inputs=inputs, target=target))
        dataset.labels.update(task.labels_in(target))
        if len(dataset.examples) > EXAMPLES_MAX:
            raise TrainingError(
                f"{source} has more than {EXAMPLES_MAX:,} examples; split it across several nodes"
            )
    for file, count in refused.items():
        dataset.report.left_out[str(file)] = (
            f"{count} rows: {first[file]}" if count > 1 else first[file]
        )
    if len(dataset.examples) < 2:
        why = next(iter(dataset.report.left_out.values()), "at least two are needed")
        raise TrainingError(f"{source} has too few usable examples for {task.name}: {why}")
    return dataset


def describe(sources: Sequence[Dataset]) -> tuple[str, ...]:
    """Summarise in a few lines what the sources contain and what was skipped."""
    labels = sum((each.labels for each in sources), Counter[str]())
    counted = ", ".join(f"{label} {count:,}" for label, count in labels.most_common(LABELS_SHOWN))
    left_out = [f"{file}: {why}" for each in sources for file, why in each.report.left_out.items()]
    notes = [f"{file}: {note}" for each in sources for file, note in each.report.notes.items()]
    more = f" (and data in {len(left_out) - 1} more files)" if len(left_out) > 1 else ""
    return (
        f"{sum(len(each.examples) for each in sources):,} examples"
        + (f"; {len(labels)} labels: {counted}" if labels else ""),
        f"skipped in {left_out[0]}{more}" if left_out else "nothing skipped",
        *notes[:1],
    )


def preview(task: BuiltinTask, source: str, count: int) -> Preview:
    """Return the statistics of a source and its first `count` examples, for `shoal data`."""
    data = read_examples(task, source)
    lines = [
        f"task:      {task.name}",
        f"examples:  {len(data.examples):,}, of which {len(data.held_out):,} are held out",
        *(f"label:     {label}: {number:,}" for label, number in data.labels.most_common()),
    ]
    facts = {"task": task.name, "documents": len(data.examples), "labels": dict(data.labels)}
    return Preview(lines, facts, data.report, [_segments(task, n) for n in data.examples[:count]])


def _segments(task: BuiltinTask, example: Example) -> list[tuple[str, bool]]:
    inputs, target = example.inputs, example.target
    text = f"{example.file}, row {example.row}" if isinstance(inputs, bytes) else str(inputs)
    if isinstance(target, list):
        target = "; ".join(f"{label}: {text[start:end]}" for label, start, end in target)
    return [(f"{text}\n", False), (task.target_text(target), True)]


def _require_known(task: BuiltinTask, labels: Iterable[str]) -> None:
    for label in labels if task.labels else ():
        if task.outputs_for([label])[-1] not in task.label_numbers:
            raise ValueError(f'the mesh has no label "{label:.60}"')


def _has_low_hash(example: Example) -> bool:
    content = example.record or example.inputs
    if isinstance(content, Path):
        # The split must not depend on the dataset's location.
        content = f"{content.parent.name}/{content.name}"
    data = content if isinstance(content, bytes) else content.encode(errors="replace")
    return is_held_out(content_hash(data), EXAMPLES_SHARE)
