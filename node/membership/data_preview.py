"""Preview a data source for `shoal data`, reading it exactly as training does."""

import itertools
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.common.terminal import printable
from shoal.node.membership.create_mesh import Start
from shoal.node.membership.create_node import model_parts, read_model_config
from shoal.node.membership.plan_kind import wanted_kind
from shoal.node.membership.sequence_length import SETTING, fitting_sequence
from shoal.node.settings.data_sources import absolute_source
from shoal.node.settings.hub import local_data, local_model
from shoal.training.data.documents import FileDocuments
from shoal.training.data.examples import Example
from shoal.training.data.report import Report
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import batches, describe, documents_of
from shoal.training.lm.encoding import LEARNED, DocumentEncoder, Encoded
from shoal.training.lm.summary import Summary
from shoal.training.lm.tokenizer import Tokenizer
from shoal.training.models.build import context_length_of
from shoal.training.models.config import is_by_epochs, is_masked_lm
from shoal.training.tasks.dataset import Read, read_examples
from shoal.training.tasks.registry import KINDS

# The parts of an example's text, each with whether it is a training target.
Segments = list[tuple[str, bool]]
# Quantiles of the document length, by their keys in the JSON output.
LENGTHS = {"median": 0.5, "of 9 in 10": 0.9, "longest": 1.0}


@dataclass(frozen=True, slots=True)
class Preview:
    """Statistics of a data source, and its first documents."""

    files: list[str]
    summary: Summary
    sequence: int
    examples: list[Segments]

    def lines(self) -> list[str]:
        """Return the facts as text."""
        found = self.summary
        share = 100 * found.learned / max(1, found.tokens)
        median, p90, longest = map(found.length_at, LENGTHS.values())
        lengths = f"median {median:,}, 90th percentile {p90:,}, longest {longest:,}"
        lines = [
            f"files:     {len(self.files):,}",
            f"documents: {found.documents:,}, of which {found.conversations:,} are conversations",
            f"tokens:    {found.tokens:,}, of which {found.learned:,} are training targets "
            f"({share:.0f}%)",
            f"lengths:   {lengths} tokens; {found.longer_than(self.sequence):,} documents are "
            f"longer than train.sequence ({self.sequence:,})",
        ]
        return lines + _remarks(found)

    def as_plain(self) -> dict[str, Any]:
        """Return the facts as JSON."""
        found = self.summary
        return {
            "files": self.files,
            "documents": found.documents,
            "conversations": found.conversations,
            "tokens": found.tokens,
            "learned": found.learned,
            "lengths": {name: found.length_at(at) for name, at in LENGTHS.items()},
            "sequence": self.sequence,
            "longer": found.longer_than(self.sequence),
            **_plain(found, self.examples),
        }


@dataclass(frozen=True, slots=True)
class KindPreview:
    """The preview for a built-in task, such as classification."""

    task: str
    found: Read
    examples: list[Segments]

    def lines(self) -> list[str]:
        """Return the facts as text."""
        found = self.found
        return [
            f"task:      {self.task}",
            f"examples:  {len(found.pairs):,}, of which {len(found.divided()[1]):,} are held out",
            *(
                f"label:     {printable(label)}: {count:,}"
                for label, count in found.labels.most_common()
            ),
            *_remarks(found.report),
        ]

    def as_plain(self) -> dict[str, Any]:
        """Return the facts as JSON."""
        counts = {"documents": len(self.found.pairs), "labels": dict(self.found.labels)}
        return {"task": self.task, **counts, **_plain(self.found.report, self.examples)}


def _remarks(found: Report | Summary) -> list[str]:
    left_out = [f"skipped:   {file}: {why}" for file, why in found.left_out.items()]
    return left_out + [f"note:      {file}: {why}" for file, why in found.notes.items()]


def _plain(found: Report | Summary, examples: list[Segments]) -> dict[str, Any]:
    return {
        "left_out": [{"file": file, "why": why} for file, why in found.left_out.items()],
        "notes": [{"file": file, "why": why} for file, why in found.notes.items()],
        "examples": [
            [{"text": text, "learned": is_learned} for text, is_learned in example]
            for example in examples
        ],
    }


def preview(
    source: str, model: Path | None, *, sequence: int | None, examples: int, task: str | None = None
) -> Preview | KindPreview:
    """Read a data source as a node with this model would.

    `source` and `task` are as in `make_mesh`. `sequence` is the tokens per sequence, or None for
    the length that a new mesh would use. Raises UserError, or UnreachableError for the Hub.
    """
    config_file, base, tokenizer = model_parts(local_model(model))
    config = read_model_config(config_file)

    def on_progress(done: int, of: int) -> None:
        report_progress(f"reading {source} (MB)", done // 10**6, of // 10**6)

    try:
        if kind := wanted_kind(config, base, absolute_source(source), task):
            read = read_examples(kind, local_data(absolute_source(source)))
            return KindPreview(kind.name, read, [*map(_pair, read.pairs[:examples])])
        if task is not None:
            raise UserError(
                f"--task needs a pretrained --model and must be one of {', '.join(KINDS)}"
            )
        start = Start.of(config, base, None, tokenizer=tokenizer).with_sampling_rule()
        assert start.tokenizer is not None
        chosen = {} if sequence is None else {SETTING: sequence}
        documents = documents_of(local_data(absolute_source(source)), on_progress)
        encoder = DocumentEncoder(start.tokenizer, one_stream=is_masked_lm(start.config))
        summary = describe(documents, encoder)
        whole = is_by_epochs(start.config)
        length = fitting_sequence(chosen, context_length_of(start.config), summary, whole=whole)
        first = itertools.islice(itertools.chain.from_iterable(batches(documents)), examples)
        previews = [_example(each, start.tokenizer) for each in encoder.encode([*first])]
        stamps = documents.stamps() if isinstance(documents, FileDocuments) else []
    except TrainingError as error:
        raise UserError(str(error)) from None
    return Preview([name for name, _, _ in stamps], summary, length, previews)


def _pair(pair: Example) -> Segments:
    inputs = f"{pair.file}, row {pair.row}" if isinstance(pair.inputs, bytes) else str(pair.inputs)
    target = pair.target
    if isinstance(target, list):
        target = "; ".join(f"{label}: {inputs[start:end]}" for label, start, end in target)
    return [(f"{inputs}\n", False), (target, True)]


def _example(encoded: Encoded, tokenizer: Tokenizer) -> Segments:
    """Decode a document's tokens into runs that are training targets and runs that are not."""
    learned = (encoded.marks & LEARNED).astype(bool)
    changes = np.flatnonzero(np.diff(learned)) + 1
    parts = np.split(encoded.tokens, changes)
    return (
        [
            (tokenizer.spelled([int(token) for token in part]), bool(is_learned))
            for part, is_learned in zip(parts, learned[np.append(0, changes)], strict=True)
            if len(part)
        ]
        if len(learned)
        else []
    )
