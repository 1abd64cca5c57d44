"""Local tensors stay as a member has them, and constants become the mesh's."""

import math

import numpy as np
import pytest
import torch
from torch import nn

import shoal
from shoal.client.genesis_files import GenesisFiles
from tests.client.fake_node import OTHERS, fake_node
from tests.client.models import CLASSIFIER, bert


def node_of(node, **settings):
    weights = {name: torch.from_numpy(each) for name, each in GenesisFiles(node).initial_weights()}
    return fake_node(node, weights, steps=1, **settings)


def network(users=3, order=(2, 0, 1)):
    layers = {"users": nn.Embedding(users, 2), "norm": nn.BatchNorm1d(2), "out": nn.Linear(2, 1)}
    model = nn.Sequential()
    for name, layer in layers.items():
        model.add_module(name, layer)
    model.register_buffer("order", torch.tensor(order))
    model.register_buffer("mask", torch.tensor([0, -math.inf], dtype=torch.bfloat16))
    model.register_buffer("count", torch.tensor(0))
    return model


@pytest.fixture
def node(tmp_path):
    return shoal.create_mesh(tmp_path, network(), local=["users", "norm"])[0]


@pytest.mark.parametrize("wrap", [lambda model: model, nn.DataParallel])
def test_local_tensors_are_trained_but_neither_sent_nor_reset(node, wrap):
    model = network(users=7)
    model.extra = nn.PReLU()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with node_of(node) as deltas, shoal.join_training(node, wrap(model), local="extra") as mesh:
        model(torch.arange(7)).square().sum().backward()
        optimizer.step()
        expected = {name: each.clone() for name, each in model.state_dict().items()}
        mesh.step()
        # This discards the change to the shared tensors only.
        model.load_state_dict(expected)
        mesh.step()
    for name in ("out.weight", "out.bias"):
        expected[name] += 2 * OTHERS
    torch.testing.assert_close(model.state_dict(), expected)
    assert len(deltas[0]) == 3 and model.norm.running_mean.any()


@pytest.mark.parametrize(
    ("local", "message"),
    [
        ((), r"trains extra\.weight, .* local=\['extra'\]"),
        (["extra", "out"], r"names out\.weight, which the mesh shares; .*create_mesh"),
        (["extr"], "closest names are extra"),
    ],
)
def test_errors_say_how_to_use_local(node, local, message):
    model = network()
    model.extra = nn.PReLU()
    with node_of(node), pytest.raises(ValueError, match=message):
        shoal.join_training(node, model, local=local)


def test_a_personal_head_has_its_own_labels(tmp_path):
    (node,) = shoal.create_mesh(tmp_path, bert(id2label=CLASSIFIER), local="classifier")
    member = bert(seed=1, id2label={0: "no", 1: "yes"})
    with node_of(node), shoal.join_training(node, member):
        torch.testing.assert_close(member.bert.state_dict(), bert(num_labels=3).bert.state_dict())


def test_constants_that_differ_are_loaded_with_a_warning(node, caplog):
    model = network(order=(0, 1, 2))
    model.count += 5
    with node_of(node):
        shoal.join_training(node, model, local="order").close()
        assert model.order.tolist() == [0, 1, 2] and not caplog.text
        shoal.join_training(node, model).close()
        with pytest.raises(ValueError, match=r"order has shape \(2,\) in the module but \(3,\)"):
            shoal.join_training(node, network(order=(0, 1)))
    assert (model.order.tolist(), model.count) == ([2, 0, 1], 5)
    (warning,) = caplog.messages
    assert "local=['order']" in warning


def test_arrays_may_be_sent_with_constants_and_local_tensors(node):
    with node_of(node) as deltas, shoal.join_training(node, local="mine") as mesh:
        weights = mesh.receive()
        assert [*weights] == ["out.weight", "out.bias"]
        constants = {name: each.tolist() for name, each in mesh.constants.items()}
        assert constants == {"order": [2, 0, 1], "mask": [0, -math.inf], "count": 0}
        mesh.send(weights | mesh.constants | {"users.weight": np.ones(9), "mine": 1})
        mesh.receive()
    assert not deltas[0].any()


def test_averaged_statistics_are_trained(tmp_path):
    model = nn.BatchNorm1d(1, affine=False)
    tensors = {"running_mean": model.running_mean, "running_var": model.running_var}
    with (
        fake_node(tmp_path, tensors, steps=1, averages_statistics=True) as deltas,
        shoal.join_training(tmp_path, model) as mesh,
    ):
        model(torch.full((2, 1), 5.0))
        mesh.step()
    assert deltas[0].tolist() == pytest.approx([-0.5, 0.1])


def test_opacus_wraps_the_same_model(tmp_path):
    class GradSampleModule(nn.Module):
        def __init__(self, module):
            super().__init__()
            self._module = module

    model, member = nn.Linear(2, 1), nn.Linear(2, 1)
    (node,) = shoal.create_mesh(tmp_path, GradSampleModule(model))
    assert [*dict(GenesisFiles(node).initial_weights())] == ["weight", "bias"]
    with node_of(node), shoal.join_training(node, GradSampleModule(member)):
        torch.testing.assert_close(member.state_dict(), model.state_dict())
