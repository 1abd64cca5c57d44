"""With FedProx, a program's optimiser minimises its loss plus the proximal term."""

import copy

import pytest
import torch
from torch import nn

import shoal
from tests.client.fake_node import fake_node

MU, STEPS = 3.0, 4
X = torch.linspace(-1, 1, 12).view(4, 3)


def loss_of(model):
    return (model(X) - 1).square().mean()


def plain(model, optimizer, loss):
    optimizer.zero_grad()
    loss(model).backward()
    optimizer.step()


def accumulated(model, optimizer, loss):
    optimizer.zero_grad()
    for _ in range(2):
        (loss(model) / 2).backward()
    optimizer.step()


def scaled(model, optimizer, loss):
    scaler = torch.amp.GradScaler("cpu", init_scale=64)
    optimizer.zero_grad()
    scaler.scale(loss(model)).backward()
    scaler.step(optimizer)


def with_closure(model, optimizer, loss, *, by_name=False):
    def closure():
        optimizer.zero_grad()
        (value := loss(model)).backward()
        return value

    return optimizer.step(closure=closure) if by_name else optimizer.step(closure)


class Derived(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


CASES = {
    "plain": (plain, lambda p: torch.optim.SGD(p, 0.1)),
    "accumulated": (accumulated, lambda p: torch.optim.Adam(p, 0.1)),
    "scaled": (scaled, lambda p: torch.optim.SGD(p, 0.1)),
    "fused": (scaled, lambda p: torch.optim.SGD(p, 0.1, fused=True)),
    "lightning": (lambda *a: with_closure(*a, by_name=True), lambda p: torch.optim.SGD(p, 0.1)),
    "line search": (with_closure, lambda p: torch.optim.LBFGS(p, line_search_fn="strong_wolfe")),
    "nested": (plain, lambda p: Derived(p, 0.1)),
}


@pytest.mark.parametrize("case", CASES)
def test_the_steps_are_those_of_the_loss_with_the_term(tmp_path, caplog, case):
    step, make_optimizer = CASES[case]
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    expected = copy.deepcopy(model)
    optimizer = make_optimizer(expected.parameters())
    for _ in range(2):
        start = expected.weight.detach().clone()

        def with_term(it, start=start):
            return loss_of(it) + MU / 2 * (it.weight - start).square().sum()

        for _ in range(STEPS):
            step(expected, optimizer, with_term)

    optimizer = make_optimizer(model.parameters())
    with (
        fake_node(tmp_path, {"weight": model.weight}, others=0, proximal_mu=MU),
        shoal.join_training(tmp_path, model, local="bias") as mesh,
    ):
        for _ in range(2 * STEPS):
            step(model, optimizer, loss_of)
            mesh.step()
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), atol=2e-4, rtol=0)
    assert "FedProx" not in caplog.text


def test_a_sparse_gradient_gets_the_term_in_its_rows(tmp_path):
    model = nn.Embedding.from_pretrained(torch.zeros(2, 1), freeze=False, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with (
        fake_node(tmp_path, model.state_dict(), proximal_mu=MU),
        shoal.join_training(tmp_path, model),
    ):
        for rows in ([0, 1], [1, 1]):
            plain(model, optimizer, lambda it, rows=rows: it(torch.tensor(rows)).sum())
    assert model.weight.flatten().tolist() == pytest.approx([-0.1, -0.3 + 0.01 * MU])


def test_a_module_without_an_optimiser_is_warned_once(tmp_path, caplog):
    model = nn.Linear(3, 1)
    with (
        fake_node(tmp_path, model.state_dict(), steps=1, proximal_mu=MU),
        shoal.join_training(tmp_path, model) as mesh,
    ):
        mesh.step()
        mesh.step()
    assert caplog.text.count("the proximal term is missing") == 1


@pytest.mark.parametrize("reads", [False, True])
def test_arrays_are_warned_once_unless_they_read_mu(tmp_path, caplog, reads):
    with fake_node(tmp_path, {"w": X}, proximal_mu=MU), shoal.join_training(tmp_path) as mesh:
        assert not reads or mesh.proximal_mu == MU
        mesh.send(mesh.receive())
        mesh.send(mesh.receive())
    assert caplog.text.count("mesh.proximal_mu") == (not reads)
