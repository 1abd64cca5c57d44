"""Muon's steps: which way they go, how long they are, and in which arithmetic."""

import pytest
import torch

from shoal.training.optim import muon
from shoal.training.optim.muon import POLYNOMIALS, ROWS, Muon, in_groups, orthogonalised

SHAPES = [(24, 24), (24, 30), (16, 48), (48, 16)]


def gradients(shape: tuple[int, int], smallest: float = 0.01) -> tuple[torch.Tensor, torch.Tensor]:
    """Three matrices with singular values from 1 down, and what has the same vectors and only 1."""
    rank = min(shape)
    draw = torch.Generator().manual_seed(rank)
    left, right = (torch.linalg.qr(torch.randn(3, side, rank, generator=draw)).Q for side in shape)
    values = torch.logspace(0, torch.tensor(smallest).log10().item(), rank)
    return left * values @ right.mT, left @ right.mT


def test_the_polynomials_bring_all_values_of_their_range_near_one() -> None:
    values = torch.linspace(0.005, 1.02, 10_000, dtype=torch.float64)
    for a, b, c in POLYNOMIALS:
        values = a * values + b * values**3 + c * values**5
    assert (values - 1).abs().max() < 0.515


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("in_bfloat16", [False, True])
def test_directions_stay_and_all_are_as_strong(
    shape: tuple[int, int], in_bfloat16: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muon, "multiplies_bfloat16", lambda _: in_bfloat16)
    given, wanted = gradients(shape)
    # However loud they are.
    for loudness in (1.0, 1e-6, 1e6):
        found = orthogonalised(given * loudness)
        assert found.dtype == (torch.bfloat16 if in_bfloat16 else torch.float32)
        found = found.float()
        assert torch.cosine_similarity(found.flatten(1), wanted.flatten(1)).min() > 0.9
        assert (torch.linalg.svdvals(found) - 1).abs().max() < (0.6 if in_bfloat16 else 0.515)
    assert not orthogonalised(torch.zeros(1, *shape)).any()


def test_a_mesh_may_have_members_that_use_the_muon_of_torch() -> None:
    """Releases before took that one; steps go the same way, are as long and decay as much."""
    ours, theirs = (
        [torch.nn.Parameter(torch.ones(shape)) for shape in SHAPES * 2] for _ in range(2)
    )
    for both in zip(ours, theirs, strict=True):
        for each in both:
            each.grad = torch.zeros_like(each)
    own = Muon(ours, weight_decay=0.1)
    other = torch.optim.Muon(
        theirs, lr=0.01, weight_decay=0.1, momentum=0.95, adjust_lr_fn="match_rms_adamw"
    )
    for step in range(3):
        for one, two in zip(ours, theirs, strict=True):
            assert one.grad is not None and two.grad is not None
            one.grad.copy_(gradients((one.size(0), one.size(1)))[0][step])
            two.grad.copy_(one.grad)
        own.step(0.01)
        other.step()  # type: ignore[no-untyped-call]
    for one, two in zip(ours, theirs, strict=True):
        moved, asked = (each.detach() - 0.999**3 for each in (one, two))
        assert torch.cosine_similarity(moved.flatten(), asked.flatten(), dim=0) > 0.88
        assert 0.8 < moved.norm() / asked.norm() < 1.25


@pytest.mark.parametrize("shape", [(ROWS * 3, 100), (ROWS + 1, 200), (150, ROWS + 1)])
def test_each_group_of_rows_goes_its_own_way(shape: tuple[int, int]) -> None:
    matrix = torch.nn.Parameter(torch.zeros(shape))
    matrix.grad = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    groups = in_groups(matrix.grad[None])
    size = groups.size(1)
    assert size <= ROWS
    assert torch.equal(groups.reshape(-1, shape[1])[: shape[0]], matrix.grad), "none is lost"
    Muon([matrix], weight_decay=0).step(0.01)
    for first in range(0, shape[0], size):
        own = slice(first, first + size)
        alone = torch.nn.Parameter(torch.zeros_like(matrix[own]))
        alone.grad = matrix.grad[own].clone()
        Muon([alone], weight_decay=0).step(0.01)
        same = torch.cosine_similarity(alone.flatten(), matrix[own].flatten(), dim=0)
        assert same > 0.999
    # About as long as AdamW's, whatever the groups.
    assert 0.5 < matrix.square().mean().sqrt() / (0.01 * muon.ADAMW_RMS) < 1.5


def test_small_matrices_and_adapters_stay_whole() -> None:
    for shape in ((ROWS, 500), (500, 8), (8, 500)):
        assert in_groups(torch.ones(2, *shape)).shape == (2, *shape)
