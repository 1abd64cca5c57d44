"""The registry of built-in tasks, and task detection from a model and its data."""

import re
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from shoal.training.data.column_names import LABEL
from shoal.training.data.columns import PURPOSES
from shoal.training.data.documents import options_of
from shoal.training.data.examples import Columns, ExampleReader
from shoal.training.data.rows import HEAD_ROWS
from shoal.training.errors import TrainingError
from shoal.training.models.config import KIND, is_masked_lm
from shoal.training.tasks.base import Kind
from shoal.training.tasks.classification import ImageClassifier, TextClassifier
from shoal.training.tasks.embedding import Embedder
from shoal.training.tasks.seq2seq import SpeechToText, TextToText
from shoal.training.tasks.token_classification import OUTSIDE, TokenClassifier

_ALL: tuple[type[Kind], ...] = (
    TextClassifier,
    TokenClassifier,
    TextToText,
    SpeechToText,
    ImageClassifier,
    Embedder,
)
KINDS = {each.name: each for each in _ALL}


def task_of(config: Mapping[str, Any], files: Path) -> Kind:
    """Return the built-in task of a mesh's model; raises TrainingError if it is unknown."""
    if (kind := KINDS.get(str(config[KIND]))) is None:
        raise TrainingError(
            f"this version of Shoal does not support the mesh's task {config[KIND]!r:.60}; update "
            "Shoal"
        )
    return kind(config, files)


def recognised(config: Mapping[str, Any], source: str) -> type[Kind] | None:
    """Infer the task from a pretrained model and a data source; None means language modelling."""
    saved, model_type = (
        "".join(map(str, config.get("architectures") or ())),
        config.get("model_type"),
    )
    if saved.endswith(("ForCausalLM", "LMHeadModel")) or config.get("is_decoder"):
        return None
    from transformers.models.auto import modeling_auto

    if model_type == "whisper":
        return SpeechToText
    if model_type in modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        return ImageClassifier
    if config.get("is_encoder_decoder") and not saved.endswith("Classification"):
        return TextToText
    options = options_of(source)
    names_text = is_masked_lm(config) and LABEL not in options and options.keys() & PURPOSES
    if names_text or model_type not in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES:
        return None
    try:
        return _of_encoder(source, is_masked=is_masked_lm(config))
    except TrainingError:
        # The source is not a table. The text reader will report any problem with it.
        return None


def _of_encoder(source: str, *, is_masked: bool) -> type[Kind] | None:
    tagged = ExampleReader(source, TokenClassifier.columns)
    if tagged.are_named() and any(_has_marks(each.target) for each in islice(tagged, HEAD_ROWS)):
        return TokenClassifier
    if ExampleReader(source, TextClassifier.columns).are_named():
        return TextClassifier
    # For a masked language model, question-answer pairs are plain training text.
    pairs = Columns((), ("positive",)) if is_masked else Embedder.columns
    return Embedder if ExampleReader(source, pairs).are_named() else None


def _has_marks(cell: object) -> bool:
    """Return whether a cell holds token tags or spans; a "tags" column may also hold keywords."""
    words = re.findall(r"[\w-]+", str(cell))
    has_spans = re.match(r"\[\s*[\[({]", str(cell)) is not None
    return (
        has_spans
        or words.count(OUTSIDE) > 1
        or any(word[:2] in ("B-", "I-") for word in words if len(words) > 1)
    )
