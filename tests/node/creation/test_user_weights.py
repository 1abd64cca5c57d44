"""A model's tensors are sorted into weights, constants and those that stay at a member."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from shoal.node.common.errors import UserError
from shoal.node.creation.user_weights import user_weights


def network():
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))
    model[0].bias.requires_grad_(False)
    model.register_buffer("keep", torch.tensor([True, False]))
    model.register_buffer("mask", torch.tensor([0.0, -math.inf]))
    model.register_buffer("third", torch.tensor(1 / 3, dtype=torch.float64))
    model.register_buffer("half_", torch.tensor(0.5, dtype=torch.float64))
    model.register_buffer("unsaved", torch.arange(3), persistent=False)
    return model


def test_what_float32_cannot_hold_is_a_constant():
    model = network()
    weights = user_weights(model, None)
    assert {*weights.constants} == {"keep", "mask", "third", "1.num_batches_tracked"}
    assert weights.untrained == {"0.bias", "half_", "1.running_mean", "1.running_var"}
    assert {*weights.tensors, *weights.constants} == {*model.state_dict()}


def test_arrays_may_all_be_trained():
    arrays = {"w": np.full(2, 1 / 3), "ids": np.uint32([7]), "mask": np.array([-math.inf])}
    weights = user_weights(arrays, None)
    assert ([*weights.tensors], [*weights.constants]) == (["w"], ["ids", "mask"])
    assert not weights.untrained


@pytest.mark.parametrize("local", ["1", ["1"], ("1.*",), ["[1]"]])
def test_local_tensors_are_left_out(local):
    weights = user_weights(network(), None, local)
    assert not [name for name in (*weights.tensors, *weights.constants) if name.startswith("1.")]
    assert weights.untrained == {"0.bias", "half_"}
    assert weights.config["shoal_local"] == ([local] if isinstance(local, str) else [*local])


@pytest.mark.parametrize(
    ("local", "message"),
    [
        ("masks", "'masks' in `local` matches no tensor .* are mask,"),
        (["*"], "nothing to share"),
        ([nn.ReLU()], "not a value of type ReLU"),
        (True, "not a value of type bool"),
    ],
)
def test_a_wrong_pattern_is_explained(local, message):
    with pytest.raises(UserError, match=message):
        user_weights(network(), None, local)
