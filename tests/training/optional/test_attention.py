"""Attention on a CPU."""

import os
from unittest.mock import patch

import pytest
import torch
from torch.nn import functional

from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.optional import attention
from tests.training.worker_process import TINY_MODEL

RANDOM = torch.Generator().manual_seed(0)
ALLOWED = torch.rand(2, 1, 5, 7, generator=RANDOM) < 0.7


@pytest.mark.parametrize("heads", [4, 2])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"is_causal": True, "scale": 0.3},
        {"attn_mask": ALLOWED},
        {"attn_mask": torch.randn(1, 4, 5, 7, generator=RANDOM)},
    ],
)
def test_plain_products_equal_the_kernel(heads, options):
    torch.manual_seed(0)
    inputs = torch.randn(2, 4, 5, 8), *torch.randn(2, 2, heads, 7, 8)
    torch.testing.assert_close(
        attention.plain_attention(*inputs, enable_gqa=heads < 4, **options),
        functional.scaled_dot_product_attention(*inputs, enable_gqa=heads < 4, **options),
    )


@pytest.mark.parametrize("masked", [False, -torch.inf, torch.finfo(torch.float32).min])
def test_a_row_of_padding_stays_finite(masked):
    inputs = torch.ones(3, 1, 2, 4, 8, dtype=torch.bfloat16)
    assert attention.plain_attention(*inputs, torch.full((4, 4), masked)).isfinite().all()


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize(
    ("short", "kernels"), [(16, []), (15, [(torch.float32, True), (torch.bfloat16, False)])]
)
def test_only_long_sequences_use_the_kernel(monkeypatch, checkpointing, short, kernels):
    model, calls = LanguageModel(build_model(TINY_MODEL, seed=0)), []
    batch = torch.randint(256, (2, 17), generator=torch.Generator().manual_seed(0))
    model.loss(batch).backward()
    expected = model.gradient.clone()
    model.gradient.zero_()
    replace = attention._ReplacingKernel.__torch_function__

    def recording(self, func, *args, **kwargs):
        output = replace(self, func, *args, **kwargs)
        if func is functional.scaled_dot_product_attention and args[1][1].shape[-2] > short:
            calls.append((output.dtype, output.requires_grad))
        return output

    monkeypatch.setattr(attention._ReplacingKernel, "__torch_function__", recording)
    monkeypatch.setattr(attention, "SHORT_TOKENS", short)
    # Whichever path must not run is missing.
    monkeypatch.setattr(attention, "plain_attention" if kernels else "_widened", None)
    model.in_bfloat16 = True
    attention.speed_up_attention()
    if checkpointing:
        model.checkpoint_activations()

    model.loss(batch).backward()
    assert 0 < (model.gradient - expected).norm() < 0.05 * expected.norm()
    with torch.no_grad():
        model.loss(batch)
    assert [*dict.fromkeys(calls)] == kernels


@pytest.mark.parametrize("short", [16, 15])
@pytest.mark.parametrize("has_mask", [False, True])
def test_grouped_heads_and_rounded_rotations_stay_close_to_float32(monkeypatch, short, has_mask):
    monkeypatch.setattr(attention, "SHORT_TOKENS", short)
    config = {**TINY_MODEL, "num_attention_heads": 4, "num_key_value_heads": 2}
    module, types = build_model(config | {"initializer_range": 0.2}, seed=0), []
    tokens = torch.randint(256, (2, 16), generator=torch.Generator().manual_seed(0))
    mask = (torch.arange(16) != 3).expand(2, 16) if has_mask else None
    expected = module(tokens, mask).logits
    attention.speed_up_attention()
    attention.round_rotations(module)
    module.model.rotary_emb.register_forward_hook(lambda *call: types.append(call[2][0].dtype))
    assert torch.equal(module(tokens, mask).logits, expected)
    with torch.autocast("cpu"):
        assert (module(tokens, mask).logits - expected).norm() < 0.03 * expected.norm()
    assert types == [torch.float32, torch.bfloat16]


@pytest.mark.skipif(torch.__version__ < "2.13", reason="older versions repeat keys and values")
def test_the_fused_kernel_takes_grouped_heads_with_a_mask():
    config = {**TINY_MODEL, "num_attention_heads": 4, "num_key_value_heads": 2}
    module = build_model(config, seed=0)
    tokens = torch.randint(256, (2, 16), generator=torch.Generator().manual_seed(0))

    def step():
        with torch.profiler.profile(record_shapes=True, acc_events=True) as profile:
            loss = module(tokens, (torch.arange(16) != 3).expand(2, 16), labels=tokens).loss
        calls = (each for each in profile.events() if "flash_attention" in each.name)
        key_heads = {each.input_shapes[1][1] for each in calls}
        return key_heads, torch.autograd.grad(loss, [*module.parameters()])

    _, expected = step()
    with patch.dict(os.environ):
        attention.use_grouped_query_kernel()
        key_heads, found = step()
    assert key_heads == {2}
    torch.testing.assert_close(found, expected)
