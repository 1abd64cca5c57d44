"""The correction of client drift, alone and in members that train a linear classifier."""

import pytest
import torch
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from shoal.training.optim.drift_correction import MEMORY_STEPS, DriftCorrection
from shoal.training.optim.normalised_steps import NormalisedSteps


def corrected(gradient, movement):
    """Return a constant gradient after many steps in which the weights fell by `movement`."""
    weights = torch.full((2,), 7.0)
    correction = DriftCorrection([weights])
    for _ in range(10 * MEMORY_STEPS):
        result = torch.tensor(gradient)
        correction.correct([result])
        weights -= torch.tensor(movement)
    return result.tolist()


@pytest.mark.parametrize("speed", [0.001, 1.0, 1000.0])
def test_only_the_part_of_a_gradient_that_the_mesh_follows_remains(speed):
    assert corrected([3.0, 4.0], [speed, 0.0]) == pytest.approx([3.0, 0.0], abs=0.01)


def test_a_gradient_that_the_mesh_follows_entirely_is_unchanged():
    assert corrected([3.0, 4.0], [0.3, 0.4]) == pytest.approx([3.0, 4.0], abs=0.01)


def test_weights_that_stand_still_give_a_finite_gradient():
    assert corrected([3.0, 4.0], [0.0, 0.0]) == pytest.approx([0.0, 0.0], abs=0.01)


def test_the_meshs_first_weights_do_not_count_as_movement():
    weights = torch.zeros(2)
    correction = DriftCorrection([weights])
    weights[1] = 100.0
    for _ in range(3):
        correction.correct([gradient := torch.tensor([1.0, 0.0])])
        weights -= gradient
    assert gradient.tolist() == pytest.approx([1.0, 0.0])


def loss_with_disjoint_labels(seed, *, corrects_drift):
    """Four members with one label each take turns to add five steps to the shared layer."""
    torch.manual_seed(seed)
    labels = torch.arange(4).repeat_interleave(50)
    features = (1 + torch.randn(200, 16) + 0.5 * torch.randn(4, 16)[labels]).relu()
    layers = [torch.nn.Linear(16, 4, bias=False) for _ in range(4)]
    members = [NormalisedSteps(layer, 1.0, corrects_drift=corrects_drift) for layer in layers]
    shared = torch.zeros(64)
    for _ in range(40):
        for label, (layer, member) in enumerate(zip(layers, members, strict=True)):
            vector_to_parameters(shared.clone(), layer.parameters())
            for batch in torch.split(50 * label + torch.randperm(50), 10):
                functional.cross_entropy(layer(features[batch]), labels[batch]).backward()
                member.step(0.5)
            shared.lerp_(parameters_to_vector(layer.parameters()).detach(), 0.5)
    return functional.cross_entropy(features @ shared.view(4, 16).T, labels)


@pytest.mark.parametrize("seed", range(5))
def test_the_correction_lowers_the_loss_under_label_skew(seed):
    loss = loss_with_disjoint_labels(seed, corrects_drift=True)
    assert loss < loss_with_disjoint_labels(seed, corrects_drift=False)
