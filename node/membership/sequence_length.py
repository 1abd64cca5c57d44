"""The length of a node's training sequences: the operator's choice, or what the data needs, limited
by the model."""

from collections.abc import Mapping
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.storage.genesis import Genesis
from shoal.training.errors import TrainingError
from shoal.training.model import room_of
from shoal.training.model_config import is_by_epochs
from shoal.training.summary import Summary

SETTING = "train.sequence"


USUAL = int(TrainSettings().sequence)
# Longer ones are the operator's choice: a step takes as much longer.
LONGEST = 2048
# Conversations that a sequence holds whole. Of others, parts are learned without what was asked.
SHARE = 0.9
# The same in shuffled epochs, where the size of a step does not grow with the sequence length.
WHOLE_SHARE = 0.99


def fitting_sequence(
    settings: Mapping[str, Any],
    room: int | None,
    data: Summary | None = None,
    *,
    whole: bool = False,
) -> int:
    """Return the length for a model that can look at `room` tokens; None for no limit.

    settings: those set by the operator, by dotted name. data: what is learned; None if unknown.
    Raises UserError if the operator's length exceeds what the model can look at.
    """
    usual = USUAL
    if data is not None and data.conversations:
        while usual < min(LONGEST, data.length_at(WHOLE_SHARE if whole else SHARE)):
            usual *= 2
    asked = int(settings.get(SETTING, usual if room is None else min(usual, room)))
    if room is not None and asked > room:
        raise UserError(
            f"sequence under [train] is {asked}, but the model can look at {room} tokens; make it "
            f"{room} or less"
        )
    return asked


def sequence_setting(sequence: int) -> dict[str, object]:
    """Return the entry for node.toml; empty for the default length."""
    return {} if sequence == USUAL else {SETTING: sequence}


def sequence_of_joiner(
    genesis: Genesis, settings: Mapping[str, Any], data: Summary | None = None
) -> int:
    """Return the length for a mesh's model; raises as `fitting_sequence`, and if the installed
    transformers cannot create the model."""
    if not genesis.is_text:
        return USUAL
    try:
        config = genesis.model_config
        return fitting_sequence(settings, room_of(config), data, whole=is_by_epochs(config))
    except TrainingError as error:
        raise UserError(f"this mesh's model cannot be trained here: {error}") from None
