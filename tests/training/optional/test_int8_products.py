"""Products in 8-bit integers are close to those in float32, also with outliers."""

import pytest
import torch

from shoal.training.optional import int8_products
from shoal.training.optional.int8_products import Int8Matrix, Quantiser, is_supported, is_worthwhile

pytestmark = pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"), reason="needs an x86 CPU"
)


def errors(found, exact):
    return (found - exact).norm(dim=1) / exact.norm(dim=1)


@pytest.fixture
def weight():
    torch.manual_seed(0)
    return torch.randn(96, 128)


def test_this_torch_has_the_operators():
    assert is_supported()


def test_operators_that_fail_are_not_used(monkeypatch):
    monkeypatch.setattr(int8_products, "INPUT_ZERO", 0)
    assert not is_supported.__wrapped__()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("transposed", [False, True])
def test_each_row_is_precise_whatever_its_size(weight, transposed, dtype):
    matrix = (weight.T if transposed else weight).to(dtype).float()
    rows = torch.randn(9, matrix.shape[1]) * torch.logspace(-12, 12, 9)[:, None]
    before = rows.clone()
    found = Int8Matrix(weight.to(dtype), Quantiser(), transposed=transposed)(rows)
    assert errors(found, rows @ matrix.T).max() < 0.02 and torch.equal(rows, before)


@pytest.mark.parametrize("transposed", [False, True])
def test_quantising_the_weight_in_blocks_changes_nothing(weight, transposed, monkeypatch):
    rows = torch.randn(9, weight.shape[1 - transposed])
    whole = Int8Matrix(weight, Quantiser(), transposed=transposed)(rows)
    monkeypatch.setattr(int8_products, "CONVERTED_WEIGHTS", 1000)
    torch.testing.assert_close(Int8Matrix(weight, Quantiser(), transposed=transposed)(rows), whole)


def test_an_outlier_does_not_erase_the_rest_of_its_row(weight):
    rows = torch.randn(20, 128)
    rows[:, 5], weight[:, 5] = 100.0, 0.0
    # Without the rotation, the error is about a quarter.
    assert errors(Int8Matrix(weight, Quantiser())(rows), rows @ weight.T).max() < 0.15


def test_the_largest_values_do_not_overflow():
    # After the rotation, every value of both factors has the largest magnitude.
    rows = torch.eye(32)[:1].repeat(2, 4) * torch.tensor([[1.0], [-1.0]])
    torch.testing.assert_close(Int8Matrix(rows, Quantiser())(rows), rows @ rows.T)


def test_zeros_stay_zeros_and_divergence_stays_visible(weight):
    rows, weight[0] = torch.randn(4, 128), 0.0
    rows[0], rows[1, 7], rows[2, 7] = 0.0, torch.nan, torch.inf
    found = Int8Matrix(weight, Quantiser())(rows)
    assert not found[0].any() and not found[1:3].isfinite().any()
    assert found[3].isfinite().all() and found[3, 0] == 0


def test_a_shared_input_is_quantised_once_unless_it_changes():
    quantise, inputs = Quantiser(), torch.randn(2, 3, 32)
    first = quantise(inputs.flatten(0, 1))
    assert quantise(inputs.flatten(0, 1)) is first
    assert torch.equal(quantise(inputs.mul_(2).flatten(0, 1)).scales, 2 * first.scales)
    assert len(quantise(inputs[0]).scales) == 3


@pytest.mark.parametrize(
    ("shape", "expected"), [((192, 576), True), ((64, 64), False), ((512, 500), False)]
)
def test_only_large_matrices_of_whole_blocks_qualify(shape, expected):
    assert is_worthwhile(torch.empty(shape)) == expected
