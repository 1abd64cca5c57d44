"""Meshes founded of what people hold, for programs of their own."""

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

import shoal
from shoal.node.membership import own_model
from shoal.node.storage.genesis import load_genesis
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL


def founded(place, model, **more):
    (node,) = shoal.create_mesh(place, model, **more)
    genesis, anchor, _ = load_genesis(node / "genesis")
    values = anchor.to_weights().split(genesis.schema.layout.sizes)
    tensors = zip(genesis.schema.tensors, values, strict=True)
    return genesis, {each.name: part.view(each.shape) for each, part in tensors}


@pytest.mark.parametrize("form", ["module", "arrays", "file", "directory"])
def test_each_form_gives_the_same_weights(tmp_path, form):
    module = torch.nn.Linear(3, 2)
    state = {**module.state_dict(), "count": torch.tensor(3)}
    save_file(state, tmp_path / "w.safetensors")
    forms = {
        "module": module,
        "arrays": {name: each.numpy() for name, each in state.items()},
        "file": tmp_path / "w.safetensors",
        "directory": str(tmp_path),
    }
    torch.testing.assert_close(founded(tmp_path / "m", forms[form])[1], dict(module.state_dict()))


def test_a_saved_model_brings_its_tokenizer(tmp_path):
    write_base(tmp_path, TINY_MODEL)
    module = AutoModelForCausalLM.from_pretrained(tmp_path)
    module.save_pretrained(tmp_path)
    genesis, weights = founded(tmp_path / "m", tmp_path)
    torch.testing.assert_close(weights, dict(module.named_parameters()))
    assert {"tokenizer.json", "generation_config.json"} <= genesis.tokenizer_hashes.keys()


def test_running_statistics_need_a_choice(tmp_path):
    module = torch.nn.BatchNorm1d(2)
    with pytest.raises(ValueError, match=r'running_mean cannot be .* Pass statistics="frozen"'):
        founded(tmp_path / "a", module)
    assert [*founded(tmp_path / "a", module, statistics="local")[1]] == ["weight", "bias"]
    assert "running_var" in founded(tmp_path / "b", module, statistics="frozen")[1]


def test_found_mesh_is_an_alias():
    assert shoal.found_mesh is shoal.create_mesh is own_model.found_mesh


@pytest.mark.parametrize("argument", ["secure_aggregation", "masked_sums"])
def test_secure_aggregation_under_both_names(tmp_path, argument):
    genesis, _ = founded(tmp_path / "m", torch.nn.Linear(3, 2), **{argument: True})
    assert genesis.privacy.masked_sums and genesis.budget is None


@pytest.mark.parametrize(
    ("model", "why"),
    [
        ({}, "has no weights"),
        ({"layer": {"w": np.ones(2)}}, "layer is not a numeric array"),
        ("nowhere.safetensors", "cannot be read"),
        (__file__, "cannot be read as safetensors"),
    ],
    ids=["empty", "nested", "missing", "other"],
)
def test_what_is_no_model_is_refused(tmp_path, model, why):
    with pytest.raises(ValueError, match=why):
        shoal.create_mesh(tmp_path / "m", model)
    assert not (tmp_path / "m").exists()
