"""The frozen layers run on groups of similar length, with the same results."""

import pytest
import torch

from shoal.training.tasks import length_groups as grouping
from tests.training.tasks.test_builtin_tasks import EMBED, SORT, TAG, WRITE, Member


def groups(lengths, rows):
    mask = (torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]).long()
    found = grouping.length_groups({"input_ids": 7 * mask, "attention_mask": mask}, rows)
    return [(group, inputs["input_ids"].shape[1]) for group, inputs in found]


def test_a_batch_is_split_only_where_that_saves_enough_padding():
    assert groups([500, 10, 200, 12, 490], range(5)) == [([1, 3], 12), ([2], 200), ([4, 0], 500)]
    assert groups([20, 10, 15], range(3)) == [([1, 2, 0], 20)]


def test_rows_that_are_not_needed_add_no_padding():
    assert groups([500, 10, 12], [1, 2]) == [([1, 2], 12)]


@pytest.mark.parametrize(
    ("name", "task"),
    [("bert", EMBED), ("roberta", SORT), ("gpt2", SORT), ("deberta", TAG), ("bart", WRITE)],
)
def test_the_loss_is_that_of_the_whole_batch(tmp_path, monkeypatch, name, task):
    monkeypatch.setattr(grouping, "SAVED_TOKENS_MIN", 1)
    member = Member(tmp_path, name, task, "--task", task, "--layers", 1)
    member.train(10)
    model, lengths = member.model, []
    model.in_bfloat16 = False
    model.flat.mul_(1.5)
    batch = [
        each._replace(inputs=each.inputs + " tent" * count)
        for each, count in zip(member.batch, (9, 1, 20, 4), strict=True)
    ]
    tensors = model.encode(batch)
    expected = model.task.training_loss(model.module.eval()(**tensors), tensors, batch)
    lowest = model._cache.layers[0]
    lowest.register_forward_pre_hook(lambda _, inputs: lengths.append(inputs[0].shape[1]))
    torch.testing.assert_close(model.loss(batch), expected)
    assert len({*lengths}) >= 4
