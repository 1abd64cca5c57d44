"""Fused adapters compute what peft computes."""

from dataclasses import replace

import pytest
import torch

from shoal.training.lora import Lora
from shoal.training.models.adapters import add_adapters
from shoal.training.models.frozen import convert_to_float32, freeze
from shoal.training.optional.fused_adapters import fuse_adapters

LORA = Lora(rank=4, alpha=12, target_modules=["0", "2"], base="base", base_files={})


def adapted():
    torch.manual_seed(0)
    first, last = torch.nn.Linear(16, 24), torch.nn.Linear(24, 8, bias=False)
    freeze(module := torch.nn.Sequential(first, torch.nn.SiLU(inplace=True), last))
    add_adapters(module, LORA)
    for layer in (module[0], module[2]):
        torch.nn.init.normal_(layer.lora_B["default"].weight, std=0.1)
    return module


def results(module, inputs, *, autocast=True):
    with torch.autocast("cpu", enabled=autocast):
        outputs = module(inputs)
    trained = [each for each in (inputs, *module.parameters()) if each.requires_grad]
    return outputs, *torch.autograd.grad(outputs.float().square().sum(), trained)


@pytest.mark.parametrize("needs_gradient", [False, True])
@pytest.mark.parametrize("shape", [(5, 16), (2, 5, 16), (2, 0, 16)])
def test_outputs_and_gradients_are_those_of_peft(shape, needs_gradient):
    module, inputs = adapted(), torch.randn(shape).transpose(0, -2).requires_grad_(needs_gradient)
    expected = results(module, inputs)
    fuse_adapters(module)
    found = results(module, inputs)
    assert "Adapted" in found[0].grad_fn.next_functions[0][0].name()
    for one, other in zip(found, expected, strict=True):
        assert one.dtype == other.dtype and (one - other).norm() <= 0.02 * other.norm()


def test_without_autocast_nothing_is_rounded():
    module, inputs = adapted(), torch.randn(5, 16)
    expected = results(module, inputs, autocast=False)
    fuse_adapters(module)
    torch.testing.assert_close(results(module, inputs, autocast=False), expected)


@pytest.mark.parametrize("transposes", [False, True])
def test_a_base_in_float32_is_fused_without_rounding(monkeypatch, transposes):
    monkeypatch.setattr("shoal.training.optional.fused_adapters.PREFERS_FEW_ROWS", transposes)
    module, inputs = adapted(), torch.randn(2, 5, 16, requires_grad=True)
    expected = results(module, inputs, autocast=False)
    convert_to_float32([module])
    fuse_adapters(module)
    found = results(module, inputs, autocast=False)
    assert "Adapted" in found[0].grad_fn.next_functions[0][0].name()
    torch.testing.assert_close(found, expected)


def test_a_merged_adapter_is_not_added_twice():
    module, inputs = adapted(), torch.randn(5, 16)
    fuse_adapters(module)
    with torch.autocast("cpu"):
        expected = module(inputs)
        module[2].merge()
        torch.testing.assert_close(module(inputs), expected, atol=0.02, rtol=0)


class Attention(torch.nn.Module):
    """Has the layers of an attention block, and calls those in `calls` with the given input."""

    def __init__(self, calls, key_width=16):
        super().__init__()
        torch.manual_seed(0)
        self.calls = calls
        self.q_proj = torch.nn.Linear(16, 24)
        self.k_proj, self.v_proj = (torch.nn.Linear(key_width, 8, bias=False) for _ in "kv")
        freeze(self)
        add_adapters(self, replace(LORA, target_modules=["q_proj", "k_proj", "v_proj"]))
        for layer in self.children():
            torch.nn.init.normal_(layer.lora_B["default"].weight, std=0.1)

    def forward(self, inputs):
        given = {"same": inputs, "other": inputs.flip(-1), "narrow": inputs[..., :4]}
        return torch.cat([getattr(self, name)(given[it]) for name, it in self.calls.items()], -1)


@pytest.mark.parametrize(
    ("calls", "key_width", "operations"),
    [
        ({"q_proj": "same", "k_proj": "same", "v_proj": "same"}, 16, 1),
        ({"q_proj": "same", "k_proj": "other", "v_proj": "same"}, 16, 2),
        ({"q_proj": "same", "k_proj": "narrow", "v_proj": "narrow"}, 4, 3),
        ({"v_proj": "same", "q_proj": "same", "k_proj": "same"}, 16, 2),
    ],
)
def test_layers_with_the_same_input_share_one_operation(calls, key_width, operations):
    convert_to_float32([module := Attention(calls, key_width)])
    batches = [torch.randn(2, 5, 16, requires_grad=True) for _ in range(2)]
    expected = [results(module, inputs, autocast=False) for inputs in batches]
    fuse_adapters(module)
    found = [results(module, inputs, autocast=False) for inputs in batches]
    torch.testing.assert_close(found, expected)
    views = found[1][0].grad_fn.next_functions
    assert len({view.next_functions[0][0] for view, _ in views}) == operations
