"""Sequences hold most conversations whole, as far as the model and the memory allow."""

import pytest

from shoal.node.common.errors import UserError
from shoal.node.membership import training_memory
from shoal.node.membership.sequence_length import LONGEST, USUAL, fitting_sequence
from shoal.node.membership.training_memory import fit_sequence
from shoal.training.lm.summary import Summary


def chats(*lengths: int) -> Summary:
    found = Summary()
    for each in lengths:
        found.add(each, each // 2, is_conversation=True)
    return found


@pytest.mark.parametrize(
    ("lengths", "room", "expected"),
    [
        ([485] * 40, 8192, 512),
        ([485] * 40, 300, 300),
        ([20] * 40, 8192, USUAL),
        ([20] * 36 + [9000] * 4, 8192, USUAL),
        ([129] * 3, None, 2 * USUAL),
        ([9000] * 40, None, LONGEST),
    ],
)
def test_the_default_fits_nine_in_ten_conversations(lengths, room, expected) -> None:
    assert fitting_sequence({}, room, chats(*lengths)) == expected
    assert fitting_sequence({"train.sequence": 64}, room, chats(*lengths)) == 64


def test_text_is_cut_anywhere_so_its_length_does_not_matter() -> None:
    text = Summary()
    text.add(9000, 9000, is_conversation=False)
    assert fitting_sequence({}, None, text) == USUAL


def test_too_little_memory_makes_longer_sequences_shorter(monkeypatch) -> None:
    asked = []

    def fit_memory(settings, config, lora, *, sequence, nodes):
        asked.append(sequence)
        if sequence > 600:
            raise UserError("too little")
        return training_memory.Fit({}, 1)

    monkeypatch.setattr(training_memory, "fit_memory", fit_memory)
    assert fit_sequence({}, {}, None, sequence=2048)[0] == 512
    assert asked == [2048, 1024, 512]
    with pytest.raises(UserError):
        fit_sequence({"train.sequence": 1024}, {}, object(), sequence=1024)
