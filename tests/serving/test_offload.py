"""A model that is offloaded to a file computes as before."""

import tempfile
from types import SimpleNamespace

import pytest
import torch

from shoal.serving.offload import offload
from shoal.training.errors import FallbackWarning

TOKENS = torch.tensor([[1, 5, 2]])


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("shoal.serving.offload.SMALL_BYTES", 100)
    layers = torch.nn.Embedding(8, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 8)
    layers[1].weight.data = layers[1].weight.data.T
    layers[2].weight = layers[0].weight
    return torch.nn.Sequential(*layers)


def test_tied_and_transposed_weights_give_the_same_output_and_leave_no_file(module, tmp_path):
    expected = module(TOKENS)
    offload(module)
    torch.testing.assert_close(module(TOKENS), expected)
    assert module[0].weight is module[2].weight
    assert len({each.untyped_storage().data_ptr() for each in module.parameters()}) == 1
    assert not [*tmp_path.iterdir()]


def test_a_small_model_stays_in_memory(module):
    before = module[1].bias.data_ptr()
    offload(module[1])
    assert module[1].bias.data_ptr() == before


def test_a_model_that_would_fill_the_disk_stays_in_memory(module, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=300))
    before = [each.data_ptr() for each in module.parameters()]
    with pytest.warns(FallbackWarning, match="too little free space; set TMPDIR"):
        offload(module)
    assert [each.data_ptr() for each in module.parameters()] == before
