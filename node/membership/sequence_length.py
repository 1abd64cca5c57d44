"""Choose a node's sequence length: the user's setting, or what the data needs and the model
allows."""

from collections.abc import Mapping
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.storage.genesis import Genesis
from shoal.training.errors import TrainingError
from shoal.training.lm.summary import Summary
from shoal.training.models.build import context_length_of
from shoal.training.models.config import is_by_epochs

SETTING = "train.sequence"


USUAL = int(TrainSettings().sequence)
# The longest default. Longer sequences make steps much slower, so the user has to ask for them.
LONGEST = 2048
# The share of conversations that must fit into one sequence. The others are split, so parts of
# their answers are trained without the prompt.
SHARE = 0.9
# The same in shuffled epochs, where the size of a step does not grow with the sequence length.
WHOLE_SHARE = 0.99


def fitting_sequence(
    settings: Mapping[str, Any],
    context: int | None,
    data: Summary | None = None,
    *,
    whole: bool = False,
) -> int:
    """Return the sequence length for a model with this context length (None if unlimited).

    settings: the user's settings, by dotted name. data: the training data, or None if unknown.
    whole: whether the mesh trains in shuffled epochs. Raises UserError if the user's length exceeds
    the model's context.
    """
    length = USUAL
    if data is not None and data.conversations:
        while length < min(LONGEST, data.length_at(WHOLE_SHARE if whole else SHARE)):
            length *= 2
    requested = int(settings.get(SETTING, length if context is None else min(length, context)))
    if context is not None and requested > context:
        raise UserError(
            f"train.sequence is {requested}, but the model's context length is {context} tokens; "
            f"set it to {context} or less"
        )
    return requested


def sequence_setting(sequence: int) -> dict[str, object]:
    """Return the entry for node.toml; empty for the default length."""
    return {} if sequence == USUAL else {SETTING: sequence}


def sequence_of_joiner(
    genesis: Genesis, settings: Mapping[str, Any], data: Summary | None = None
) -> int:
    """Return the sequence length of a node that joins a mesh.

    Raises UserError like `fitting_sequence`, and if the installed transformers cannot build the
    model.
    """
    if not genesis.is_text:
        return USUAL
    try:
        config = genesis.model_config
        return fitting_sequence(
            settings, context_length_of(config), data, whole=is_by_epochs(config)
        )
    except TrainingError as error:
        raise UserError(f"this mesh's model cannot be trained here: {error}") from None
