"""Meshes founded of what people hold, for programs of their own."""

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

import shoal
from shoal.cli.main import main
from shoal.node.storage.genesis import load_genesis
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL


def founded(place, model, **more):
    (node,) = shoal.create_mesh(place, model, **more)
    genesis, anchor, _ = load_genesis(node / "genesis")
    values = anchor.to_weights().split(genesis.schema.weights.layout.sizes)
    tensors = zip(genesis.schema.weights.tensors, values, strict=True)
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


@pytest.mark.parametrize("is_secure", [False, True])
def test_untrained_tensors_that_start_positive_stay_positive(tmp_path, is_secure):
    def positive(name, model, strategy="fedadam"):
        options = {"strategy": strategy, "secure_aggregation": is_secure}
        return founded(tmp_path / name, model, **options)[0].rule.positive

    arrays = {"moving_variance": torch.ones(2).numpy(), "bias": torch.zeros(2).numpy()}
    module = torch.nn.LayerNorm(2)
    module.register_buffer("spread", torch.ones(2))
    assert positive("arrays", arrays) == {"moving_variance"}
    assert positive("module", module) == {"spread"}
    assert not positive("mean", arrays, "fedavg")


def test_running_statistics_need_a_choice_with_delta_log(tmp_path):
    module = torch.nn.BatchNorm1d(2)
    with pytest.raises(ValueError, match=r'running_mean cannot be .* Pass statistics="frozen"'):
        founded(tmp_path / "a", module, strategy="delta-log")
    assert "running_var" in founded(tmp_path / "c", module)[1]
    assert [*founded(tmp_path / "a", module, statistics="local")[1]] == ["weight", "bias"]
    assert "running_var" in founded(tmp_path / "b", module, statistics="frozen")[1]


@pytest.mark.parametrize(
    ("arguments", "options", "why"),
    [
        ({"local_step": 3}, ["--set=mesh.local_step=3"], "did you mean local_steps"),
        ({"local_steps": -1}, ["--set=mesh.local_steps=-1"], "local_steps must be"),
        ({"nodes": 2, "port": 65535}, ["--nodes=2", "--port=65535"], "ports up to 65536"),
        (
            {"secure_aggregation": True, "trust": True},
            ["--set=privacy.secure_aggregation=true", "--set=mesh.trust=true"],
            "trust must be false with secure aggregation",
        ),
    ],
)
def test_create_mesh_and_init_share_their_checks(tmp_path, capsys, arguments, options, why):
    with pytest.raises(ValueError, match=why) as refusal:
        shoal.create_mesh(tmp_path / "m", torch.nn.Linear(3, 2), **arguments)
    assert main(["init", str(tmp_path / "m"), *options]) == 2
    assert str(refusal.value).removeprefix("create_mesh: ") in capsys.readouterr().err
    assert not (tmp_path / "m").exists()


def test_neither_create_mesh_nor_init_overwrites_a_mesh(tmp_path, capsys):
    (node,) = shoal.create_mesh(tmp_path, torch.nn.Linear(3, 2))
    key = (node / "identity.key").read_bytes()
    with pytest.raises(ValueError, match="already contains a mesh") as refusal:
        shoal.create_mesh(tmp_path, torch.nn.Linear(3, 2))
    assert main(["init", str(tmp_path)]) == 2
    assert str(refusal.value) in capsys.readouterr().err
    assert (node / "identity.key").read_bytes() == key


def test_secure_aggregation(tmp_path):
    genesis, _ = founded(tmp_path / "m", torch.nn.Linear(3, 2), secure_aggregation=True)
    assert genesis.privacy.secure_aggregation and genesis.budget is None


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
