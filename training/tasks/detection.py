"""Detect the built-in task from a pretrained model and its data."""

import re
from collections.abc import Mapping
from itertools import islice
from typing import Any

from shoal.training.data.column_names import LABEL
from shoal.training.data.columns import PURPOSES
from shoal.training.data.examples import Columns, ExampleReader
from shoal.training.data.rows import HEAD_ROWS
from shoal.training.data.source import options_of
from shoal.training.errors import TrainingError
from shoal.training.models.config import is_masked_lm
from shoal.training.tasks.classification import ImageClassifier, TextClassifier
from shoal.training.tasks.embedding import Embedder
from shoal.training.tasks.seq2seq import SpeechToText, TextToText
from shoal.training.tasks.text_detection import detect_table_task
from shoal.training.tasks.token_classification import OUTSIDE, TokenClassifier


def detect_task(config: Mapping[str, Any], source: str) -> str | None:
    """Infer the task from a pretrained model and a data source; None means language modelling."""
    saved = "".join(map(str, config.get("architectures") or ()))
    model_type = config.get("model_type")
    if saved.endswith(("ForCausalLM", "LMHeadModel")) or config.get("is_decoder"):
        return None
    from transformers.models.auto import modeling_auto

    if model_type == "whisper":
        return SpeechToText.name
    if model_type in modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        return ImageClassifier.name
    if config.get("is_encoder_decoder") and not saved.endswith("Classification"):
        return TextToText.name
    options = options_of(source)
    names_text = is_masked_lm(config) and LABEL not in options and options.keys() & PURPOSES
    if names_text or model_type not in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES:
        return None
    try:
        return _of_encoder(config, source)
    except TrainingError:
        # The source is not a table. The text reader will report any problem with it.
        return None


def _of_encoder(config: Mapping[str, Any], source: str) -> str | None:
    tagged = ExampleReader(source, TokenClassifier.columns)
    if tagged.are_named() and any(_has_tags(each.target) for each in islice(tagged, HEAD_ROWS)):
        return TokenClassifier.name
    if task := detect_table_task(config, source):
        return task
    if ExampleReader(source, TextClassifier.columns).are_named():
        return TextClassifier.name
    # For a masked language model, question-answer pairs are plain training text.
    pairs = Columns((), ("positive",)) if is_masked_lm(config) else Embedder.columns
    return Embedder.name if ExampleReader(source, pairs).are_named() else None


def _has_tags(cell: object) -> bool:
    """Return whether a cell holds token tags or spans; a "tags" column may also hold keywords."""
    words = re.findall(r"[\w-]+", str(cell))
    has_spans = re.match(r"\[\s*[\[({]", str(cell)) is not None
    return (
        has_spans
        or words.count(OUTSIDE) > 1
        or any(word[:2] in ("B-", "I-") for word in words if len(words) > 1)
    )
