"""A member that only shifts the output layer's bias does no harm to any built-in task."""

import pytest
import torch

from tests.training.tasks.test_builtin_tasks import EMBED, SORT, TAG, WRITE, Member
from tests.training.tasks.test_table_tasks import member_of


def loss_of(member):
    return member.session.screening_loss(None, torch.zeros(0), 1)


@pytest.mark.parametrize("task", [SORT, TAG, "multi-label-classification", "text-regression"])
def test_a_bias_does_not_count(tmp_path, monkeypatch, task):
    is_table = task not in (SORT, TAG)
    member = member_of(tmp_path, monkeypatch, task) if is_table else Member(tmp_path, "bert", task)
    before = loss_of(member)
    member.model.module.classifier.register_forward_hook(
        lambda _, inputs, output: output + torch.arange(3, 3 - 2 * output.shape[-1], -2)
    )
    after = loss_of(member)
    # The scaling of tokens removes a bias only approximately.
    slack = abs(after.ordinary - before.ordinary) / 4 if task == TAG else 1e-4
    assert after.with_own_rates == pytest.approx(before.with_own_rates, abs=slack)
    assert task == SORT or abs(after.ordinary - before.ordinary) > 0.2


@pytest.mark.parametrize(("name", "task"), [("t5", WRITE), ("bert", EMBED)])
def test_the_other_tasks_can_judge_too(tmp_path, name, task):
    loss = loss_of(Member(tmp_path, name, task))
    assert 0 < loss.with_own_rates <= loss.ordinary
