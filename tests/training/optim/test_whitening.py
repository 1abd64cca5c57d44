"""Whitening shortens the steps of A matrices along the directions that dominate their gradients."""

from dataclasses import replace

import pytest
import torch

from shoal.training.errors import TrainingError
from shoal.training.optim.whitening import DIRECTIONS, Sketch, Whitening
from tests.training.lm.test_shuffled_epochs import session_in, train
from tests.training.worker_process import TINY_MODEL


def test_all_directions_of_the_first_gradient_get_its_smallest_singular_value():
    gradients = torch.randn(3, DIRECTIONS, 40, generator=torch.Generator().manual_seed(0))
    (sketch := Sketch(gradients)).add(gradients)
    found = torch.linalg.svdvals(gradients - sketch.excess(gradients))
    assert torch.allclose(found, torch.linalg.svdvals(gradients)[:, -1:], rtol=1e-3)


@pytest.mark.parametrize("shape", [(1, 1), (2, 8), (8, 100), (64, 20)])
@pytest.mark.parametrize("scale", [0.0, 1e-20, 1.0])
def test_whitening_never_lengthens_a_gradient(shape, scale):
    steps = scale * torch.randn(30, 1, *shape, generator=torch.Generator().manual_seed(0))
    sketch = Sketch(steps[0])
    for each in steps:
        sketch.add(each)
        assert (each - sketch.excess(each)).double().norm() <= 1.001 * each.double().norm()


def test_the_output_for_a_large_common_input_swings_less():
    def swing(name):
        random = torch.Generator().manual_seed(0)
        common = 3 * torch.randn(200, generator=random)
        weight = torch.zeros(8, 200, requires_grad=True)
        whitening, outputs = Whitening({name: weight}), []
        optimiser = torch.optim.Adam([weight], lr=0.01, betas=(0.5, 0.95))
        for batch in torch.randn(50, 4, 200, generator=random):
            ((batch + common) @ weight.T - batch[:, :8]).square().mean().backward()
            whitening.step(optimiser)
            optimiser.zero_grad()
            outputs.append(weight.detach() @ common)
        return torch.stack(outputs).diff(dim=0).norm()

    assert swing("q.lora_A.weight") < 0.2 * swing("q.lora_B.weight")


def session_with(directory, whiten):
    directory.mkdir(exist_ok=True)
    model = {**TINY_MODEL, "vocab_size": 280}
    session = session_in(directory, model, muon_scale=0.0)
    session.trainer.schedule = replace(session.trainer.schedule, whiten=whiten)
    return session


def test_the_schedule_turns_it_on_for_the_a_matrices_only(tmp_path):
    sessions = [session_with(tmp_path / str(each), each) for each in (False, True)]
    tensors = sessions[0].model.tensors
    is_a = torch.cat([torch.full([each.numel()], "lora_A" in n) for n, each in tensors.items()])
    plain, whitened = (train(each)[1] for each in sessions)
    assert 0 < whitened[is_a].norm() < 0.9 * plain[is_a].norm()
    assert float(whitened[~is_a].norm()) == pytest.approx(float(plain[~is_a].norm()), rel=0.05)


def test_a_divergence_is_still_reported_as_such(tmp_path):
    session = session_with(tmp_path, True)
    session.model.flat[0] = torch.nan
    with pytest.raises(TrainingError, match="training has diverged"):
        train(session)
