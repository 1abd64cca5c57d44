"""Validate and count a member's examples, and split them into training and held-out sets."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from shoal.training.data.examples import Example, ExampleReader
from shoal.training.data.report import Report
from shoal.training.errors import TrainingError
from shoal.training.tasks.base import Kind

HELD_OUT_SHARE = 0.1
# All examples are kept in memory, except images and audio that are stored in separate files.
EXAMPLES_MAX = 5_000_000
LABELS_SHOWN = 20


@dataclass(slots=True)
class Read:
    """The examples of a data source, their label counts, and a report of what was skipped."""

    report: Report
    pairs: list[Example] = field(default_factory=list)
    labels: Counter[str] = field(default_factory=Counter)

    def divided(self) -> tuple[list[Example], list[Example]]:
        """Return the training and held-out examples.

        An example is assigned by a hash of its content, so duplicates stay together and adding data
        moves no existing example.
        """
        train, held_out = list[Example](), list[Example]()
        for each in self.pairs:
            (held_out if _chance(each) < HELD_OUT_SHARE else train).append(each)
        return (train, held_out) if train and held_out else (self.pairs[:-1], self.pairs[-1:])


def read_examples(kind: Kind, source: str) -> Read:
    """Read a source. If the model already has labels, examples with other labels are skipped.

    Raises TrainingError if the source is unreadable or has fewer than two usable examples.
    """
    pairs = ExampleReader(source, kind.columns)
    found, refused, first = Read(pairs.report), Counter[Path](), dict[Path, str]()
    for pair in pairs:
        try:
            given, wanted = kind.checked(pair.inputs, pair.target)
            _require_known(kind, kind.labels_in(wanted))
        except TrainingError:
            raise
        except ValueError as error:
            refused[pair.file] += 1
            first.setdefault(pair.file, f"{error} (row {pair.row})" if pair.row else str(error))
            continue
        found.pairs.append(pair._replace(inputs=given, target=wanted))
        found.labels.update(kind.labels_in(wanted))
        if len(found.pairs) > EXAMPLES_MAX:
            raise TrainingError(
                f"{source} has more than {EXAMPLES_MAX:,} examples; split it across several nodes"
            )
    for file, count in refused.items():
        found.report.left_out[str(file)] = (
            f"{count} rows: {first[file]}" if count > 1 else first[file]
        )
    if len(found.pairs) < 2:
        why = next(iter(found.report.left_out.values()), "at least two are needed")
        raise TrainingError(f"{source} has too few usable examples for {kind.name}: {why}")
    return found


def described(sources: Sequence[Read]) -> tuple[str, ...]:
    """Summarise in a few lines what the sources contain and what was skipped."""
    labels = sum((each.labels for each in sources), Counter[str]())
    counted = ", ".join(f"{label} {count:,}" for label, count in labels.most_common(LABELS_SHOWN))
    left_out = [f"{file}: {why}" for each in sources for file, why in each.report.left_out.items()]
    notes = [f"{file}: {note}" for each in sources for file, note in each.report.notes.items()]
    more = f" (and data in {len(left_out) - 1} more files)" if len(left_out) > 1 else ""
    return (
        f"{sum(len(each.pairs) for each in sources):,} examples"
        + (f"; {len(labels)} labels: {counted}" if labels else ""),
        f"skipped in {left_out[0]}{more}" if left_out else "nothing skipped",
        *notes[:1],
    )


def _require_known(kind: Kind, labels: Iterable[str]) -> None:
    for label in labels if kind.labels else ():
        if kind.outputs_for([label])[-1] not in kind.label_numbers:
            raise ValueError(f'the mesh has no label "{label:.60}"')


def _chance(pair: Example) -> float:
    """Hash an example to a number in [0, 1) that does not depend on the dataset's location."""
    content = pair.record or pair.inputs
    if isinstance(content, Path):
        content = f"{content.parent.name}/{content.name}"
    data = content if isinstance(content, bytes) else content.encode(errors="replace")
    return int.from_bytes(hashlib.sha256(data).digest()[:4]) / 2**32
