"""Losses in which a member's pull towards its own labels does not count, but wrong answers do."""

import pytest
import torch

from shoal.training.models.config import IGNORE_INDEX
from shoal.training.own_rates import TokenLoss, loss_among_own_labels, loss_of_own_flags

TARGETS = torch.tensor([0, 0, 0, 1, 1, 2])
FLAGS = torch.eye(4)[TARGETS]
# Another member has mostly the last label, which this one lacks.
BIAS = torch.tensor([-1.0, 0.0, 0.5, 3.0])


def of_tokens(logits):
    loss = TokenLoss()
    loss.add(logits[:4], TARGETS[:4])
    loss.add(logits[3:], torch.tensor([IGNORE_INDEX, *TARGETS[4:]]))
    return loss.value()


@pytest.mark.parametrize(
    ("loss", "skill"),
    [
        (lambda logits: loss_among_own_labels(logits, TARGETS.tolist(), [3, 2, 1, 0]), 2),
        (lambda logits: loss_of_own_flags(logits, FLAGS).with_own_rates, 2),
        (lambda logits: of_tokens(logits).with_own_rates, 0),
    ],
)
def test_rates_do_not_count_but_wrong_answers_do(loss, skill):
    assert loss(skill * FLAGS + BIAS) == pytest.approx(loss(skill * FLAGS), abs=1e-5)
    assert loss(2 * FLAGS + BIAS) < loss(0 * FLAGS) < loss(2 * FLAGS.roll(1, 1))


def test_the_ordinary_loss_of_tokens_is_the_cross_entropy():
    expected = torch.nn.functional.cross_entropy(FLAGS + BIAS, TARGETS)
    assert of_tokens(FLAGS + BIAS).ordinary == pytest.approx(float(expected))
    assert TokenLoss().value() is None
