"""Token classification, such as named-entity recognition (NER).

The data has either one tag per word or a text with spans. Both are converted to spans, and the
spans to B-, I- and O tags on the model's own tokens.
"""

import ast
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

import torch

from shoal.training.data.column_names import NAMES, TEXT
from shoal.training.data.conversations import with_commas
from shoal.training.data.examples import Columns, Example
from shoal.training.models.config import IGNORE_INDEX, WHOLE_WORDS
from shoal.training.scores import Score, count_labels
from shoal.training.tasks.base import BuiltinTask, Tensors, text_of
from shoal.training.tasks.whole_words import has_whole_words, is_inside_word, pipeline_class

OUTSIDE = "O"
# The number of tokens shared by consecutive chunks of a long text.
OVERLAP = 16
# Label, start and end.
Span = tuple[str, int, int]


class TokenClassifier(BuiltinTask):
    """Predicts labelled spans of a text."""

    name = "token-classification"
    auto_model = "AutoModelForTokenClassification"
    columns = Columns(
        ("token", "word", *NAMES[TEXT]), ("ner tag", "tag", "span", "entities", "label")
    )
    # Each token has a label, so the gradient of a batch is less noisy than a classifier's.
    rate_share = 1.5
    has_token_labels = True

    def configure(
        self, module: Any, examples: Sequence[Example], files: dict[str, bytes], language: str
    ) -> tuple[dict[str, Any], str]:
        are_whole = has_whole_words(examples)
        return {WHOLE_WORDS: are_whole}, "" if are_whole else ", with entities inside words"

    def for_test_data(self, examples: Sequence[Example]) -> BuiltinTask:
        """Let the data decide whether to score whole words, unless the model specifies it."""
        task = type(self)({WHOLE_WORDS: has_whole_words(examples), **self.config}, self.files)
        task.recipe = self.recipe
        return task

    def validated(self, inputs: Any, target: Any) -> tuple[str, list[Span]]:
        annotations = self._as_list(target)
        are_numbers = annotations and all(str(each).isdecimal() for each in annotations)
        if are_numbers and not self.recipe.legacy_data_rules:
            raise ValueError(
                "the tags are numbers; append their names in order to the data path, as in "
                "?names=O,B-PER,I-PER"
            )
        if annotations and all(isinstance(each, str) for each in annotations):
            words = [*map(text_of, self._as_list(inputs))]
            if len(words) != len(annotations):
                raise ValueError(f"the row has {len(words)} words but {len(annotations)} tags")
            starts = [0, *accumulate(len(word) + 1 for word in words)]
            return " ".join(words), [
                (label, starts[a], starts[b] - 1) for label, a, b in spans_of(annotations)
            ]
        text_of(inputs)
        # Span offsets refer to the original characters, so the text must not be stripped.
        text = str(inputs).encode(errors="replace").decode()
        return text, [_span(each, len(text)) for each in annotations]

    def _as_list(self, cell: Any) -> list[Any]:
        """Parse a real list, a list as JSON, Python or NumPy write it, or space-separated items."""
        if isinstance(cell, list):
            return cell
        text = text_of(cell)
        if text.startswith("["):
            literal = text if self.recipe.legacy_data_rules else with_commas(text)
            with suppress(SyntaxError, ValueError, TypeError, RecursionError, MemoryError):
                return list(ast.literal_eval(literal))
        return text.split()

    def labels_in(self, target: list[Span]) -> list[str]:
        return [label for label, _, _ in target]

    def listed_labels(self, names: Sequence[str]) -> list[str]:
        names = [each for each in names if each != OUTSIDE]
        # Entity types such as E-MAIL only look like tags.
        are_tags = any(each.startswith(("B-", "I-")) for each in names)
        return self.labels_in([*spans_of(names)]) if are_tags else names

    def outputs_for(self, labels: Sequence[str]) -> list[str]:
        return [OUTSIDE, *(f"{part}-{label}" for label in labels for part in "BI")]

    def encode(self, inputs: Sequence[str], targets: Sequence[list[Span]]) -> Tensors:
        tensors = dict(self.tokenized(inputs, return_offsets_mapping=True))
        starts, ends = tensors.pop("offset_mapping").unbind(-1)
        tags = torch.where(starts < ends, self.label_numbers[OUTSIDE], IGNORE_INDEX)
        for row, spans in enumerate(targets):
            for label, start, end in spans:
                within = (ends[row].clamp(max=end) > starts[row].clamp(min=start)).nonzero()[:, 0]
                tags[row, within] = self.label_numbers[f"I-{label}"]
                tags[row, within[:1]] = self.label_numbers[f"B-{label}"]
        return tensors | {"labels": tags}

    def for_metrics(self, batch: Sequence[Example], tensors: Tensors) -> Tensors:
        """If whole words are tagged, only the first token of each word counts."""
        if not self.config.get(WHOLE_WORDS):
            return tensors
        texts, labels = [each.inputs for each in batch], tensors["labels"]
        offsets = self.tokenized(texts, return_offsets_mapping=True)["offset_mapping"].tolist()
        rows = zip(texts, offsets, strict=True)
        inside = [[is_inside_word(text, start) for start, _ in row] for text, row in rows]
        mask = torch.tensor(inside, device=labels.device)
        return tensors | {"labels": labels.masked_fill(mask, IGNORE_INDEX)}

    def predictions_of(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[Any, Any]]:
        rows = zip(output.logits.argmax(-1), tensors["labels"], strict=True)
        return [
            (predictions[references >= 0].tolist(), references[references >= 0].tolist())
            for predictions, references in rows
        ]

    def metrics(self, predictions: Sequence[list[int]], references: Sequence[list[int]]) -> Score:
        def found(rows: Sequence[list[int]]) -> set[tuple[Any, ...]]:
            named = ([self.labels[number] for number in row] for row in rows)
            return {(*span, row) for row, tags in enumerate(named) for span in spans_of(tags)}

        return Score(labels=count_labels(found(predictions), found(references)))

    def predict(
        self, module: Any, inputs: str, *, aggregation_strategy: str = ""
    ) -> list[dict[str, Any]]:
        strategy = aggregation_strategy or ("first" if self.config.get(WHOLE_WORDS) else "simple")
        tag = pipeline_class()(model=module, tokenizer=self.processor, device=module.device)
        found = tag(inputs, aggregation_strategy=strategy, stride=OVERLAP)
        if strategy != "simple":
            # The pipeline joins a SentencePiece tokenizer's words without spaces.
            found = [each | {"word": inputs[each["start"] : each["end"]].strip()} for each in found]
        return [each | {"score": float(each["score"])} for each in found]


def spans_of(tags: Sequence[str]) -> Iterator[Span]:
    """Yield the spans that tags mark, in any of the schemes IO, IOB, IOBES and BILOU."""
    label, start, has_ended = OUTSIDE, 0, False
    for place, tag in enumerate([*tags, OUTSIDE]):
        part, name = (tag[0], tag[2:]) if tag[1:2] == "-" else ("I", tag)
        if name != label or part in "BSU" or has_ended:
            if label != OUTSIDE:
                yield label, start, place
            label, start = name, place
        has_ended = part in "ELSU"


def _span(annotation: Any, length: int) -> Span:
    match annotation:
        case (
            [int(start), int(end), label]
            | {"start": int(start), "end": int(end), "label": label}
            | {"start": int(start), "end": int(end), "labels": [label]}
            | {"start_offset": int(start), "end_offset": int(end), "label": label}
        ) if 0 <= start < end <= length:
            return text_of(label), start, end
    raise ValueError(
        f"{annotation!r:.60} is neither a tag name nor a [start, end, label] span within the text"
    )
