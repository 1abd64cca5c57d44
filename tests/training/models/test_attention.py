"""Attention under a CPU's autocast."""

import pytest
import torch
from torch.nn import functional

from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.models.attention import train_attention_in_float32
from tests.training.worker_process import TINY_MODEL


@pytest.mark.parametrize("checkpointing", [False, True])
def test_attention_is_trained_in_float32_and_evaluated_in_bfloat16(monkeypatch, checkpointing):
    model, dtypes = LanguageModel(build_model(TINY_MODEL, seed=0)), []
    batch = torch.randint(256, (2, 17), generator=torch.Generator().manual_seed(0))
    model.loss(batch).backward()
    expected = model.gradient.clone()
    model.gradient.zero_()
    kernel = functional.scaled_dot_product_attention

    def recording(*args, **kwargs):
        output = kernel(*args, **kwargs)
        dtypes.append(output.dtype)
        return output

    monkeypatch.setattr(functional, "scaled_dot_product_attention", recording)
    model.in_bfloat16 = True
    train_attention_in_float32()
    if checkpointing:
        model.checkpoint_activations()

    model.loss(batch).backward()
    assert set(dtypes) == {torch.float32}
    assert (model.gradient - expected).norm() < 0.05 * expected.norm()

    dtypes.clear()
    with torch.no_grad():
        model.loss(batch)
    assert set(dtypes) == {torch.bfloat16}
