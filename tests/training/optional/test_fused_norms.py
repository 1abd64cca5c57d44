"""A fused RMSNorm has the output and the gradient of the layer that it replaces."""

import copy

import pytest
import torch
from transformers.models.gemma.modeling_gemma import GemmaRMSNorm
from transformers.models.llama.modeling_llama import LlamaRMSNorm
from transformers.models.qwen3.modeling_qwen3 import Qwen3RMSNorm

from shoal.training.optional.fused_norms import fuse_norms


class CenteredRMSNorm(LlamaRMSNorm):
    def forward(self, rows):
        return super().forward(rows - rows.mean(-1, keepdim=True))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("kind", "is_fused"),
    [(LlamaRMSNorm, True), (Qwen3RMSNorm, True), (GemmaRMSNorm, False), (CenteredRMSNorm, False)],
)
def test_the_output_and_the_gradient_are_unchanged(kind, is_fused, dtype):
    torch.manual_seed(0)
    original = kind(16).requires_grad_(False)
    original.weight.normal_()
    fuse_norms(fused := copy.deepcopy(original))
    assert ("forward" in vars(fused)) == is_fused
    rows = torch.randn(2, 4, 16) * torch.tensor([[0.0], [1e-3], [1.0], [1e4]])
    rows, direction = rows.to(dtype).requires_grad_(), torch.randn_like(rows)
    found, expected = (
        (layer(rows), *torch.autograd.grad(layer(rows), rows, direction))
        for layer in (fused, original)
    )
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-7)


def test_a_trained_norm_keeps_the_gradient_of_its_weight():
    fuse_norms(layer := LlamaRMSNorm(16))
    layer(torch.ones(1, 16)).sum().backward()
    torch.testing.assert_close(layer.weight.grad, torch.ones(16))
