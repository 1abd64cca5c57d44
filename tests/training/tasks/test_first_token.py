"""The last layer skips the tokens that a classifier does not read, with the same gradients."""

import pytest
import torch
import transformers

from shoal.training.models.inspection import evaluating, layers_of
from shoal.training.tasks.first_token import skip_unread_tokens
from tests.training.tasks import tiny
from tests.training.tasks.test_builtin_tasks import SEE, SORT, TAG, Member


def restricted(module):
    linear = (each for each in module.modules() if isinstance(each, torch.nn.Linear))
    return sum(bool(each._forward_pre_hooks) for each in linear)


@pytest.mark.parametrize(("name", "task"), [("bert", SORT), ("distilbert", SORT), ("vit", SEE)])
def test_the_gradients_are_those_of_the_whole_layer(tmp_path, name, task):
    member = Member(tmp_path, name, task)
    member.train(5)
    model = member.model
    assert restricted(model.module) >= 2
    whole = getattr(transformers, model.task.auto_model).from_pretrained(member.written())
    for module in (model.module, whole):
        module.eval()(**model.encode(member.batch)).loss.backward()
    for key, each in model.module.named_parameters():
        if each.requires_grad:
            torch.testing.assert_close(each.grad, whole.get_parameter(key).grad, atol=2e-3, rtol=0)


@pytest.mark.parametrize(
    ("name", "task", "options"),
    [("distilbert", TAG, ()), ("resnet", SEE, ()), ("bert", SORT, ("--lora",))],
)
def test_other_heads_and_new_adapters_are_left_alone(tmp_path, name, task, options):
    assert not restricted(Member(tmp_path, name, task, *options).model.module)


@pytest.mark.parametrize("pool", [lambda states: states.mean(1), lambda states: states[:, -1]])
def test_a_head_that_reads_other_tokens_is_left_alone(pool):
    torch.manual_seed(0)
    module, tokens = tiny.MODELS["bert"]().bert, torch.arange(12).view(2, 6)
    with evaluating(module):
        skip_unread_tokens([*layers_of(module)][-1], lambda: pool(module(tokens)[0]))
    assert not restricted(module)
