"""The sampled backward product of an output layer is close to the exact one."""

import pytest
import torch

from shoal.training.models.sampled_products import SAMPLES, sampled_product

VOCABULARY = 20_000


@pytest.fixture
def weight():
    torch.manual_seed(0)
    # As in a real model, all tokens share a large component, which the gradient must cancel.
    return torch.randn(VOCABULARY, 32) + torch.randn(32)


def logit_gradients(spread):
    gradient = (spread * torch.randn(6, VOCABULARY)).softmax(1)
    gradient[range(6), [0, 1, 77, 5000, 12345, VOCABULARY - 1]] -= 1
    return gradient


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("spread", [0.0, 2.0, 20.0])
def test_each_row_is_precise_whatever_the_confidence_and_scale(weight, spread, dtype):
    gradient = logit_gradients(spread) * torch.logspace(-12, 12, 6)[:, None]
    before, weight = gradient.clone(), weight.to(dtype)
    found, exact = sampled_product(gradient, weight), gradient @ weight.float()
    assert ((found - exact).norm(dim=1) / exact.norm(dim=1)).max() < 0.08
    assert found.dtype == torch.float32 and torch.equal(gradient, before)
    assert torch.equal(found, sampled_product(gradient, weight))


def test_no_value_is_off_by_more_than_one_sample():
    torch.manual_seed(0)
    gradient = torch.randn(5, 2000) ** 5
    errors = sampled_product(gradient, torch.eye(2000)) - gradient
    assert (errors.abs().amax(1) <= 1.001 * gradient.abs().sum(1) / SAMPLES).all()


def test_zeros_stay_zeros_and_divergence_stays_visible(weight):
    gradient = logit_gradients(2.0)
    gradient[0], gradient[1, 7], gradient[2, 7] = 0.0, torch.nan, torch.inf
    found = sampled_product(gradient, weight)
    assert not found[0].any() and not found[1:3].isfinite().any() and found[3:].isfinite().all()
