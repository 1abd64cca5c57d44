"""Meshes founded of a program's own adapters."""

import json

import pytest
import torch
from transformers import AutoModelForCausalLM

import shoal
from shoal.client.tensor_names import shared_tensors
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from shoal.training.settings import WorkloadSettings
from shoal.training.workloads import workload_of
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

peft = pytest.importorskip("peft", reason="the extra `lora` is not installed")
# peft asks transformers for it.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing`:FutureWarning")


@pytest.fixture
def base(tmp_path):
    directory = tmp_path / "base"
    directory.mkdir()
    write_base(directory, {**TINY_MODEL, "num_hidden_layers": 2})
    return directory


def tuned(base, **settings):
    torch.manual_seed(3)
    wanted = {"r": 2, "lora_alpha": 4, "target_modules": ["v_proj", "q_proj"], **settings}
    return peft.get_peft_model(
        AutoModelForCausalLM.from_pretrained(base), peft.LoraConfig(task_type="CAUSAL_LM", **wanted)
    )


@pytest.mark.parametrize("layers", [None, [1]])
def test_a_mesh_begins_with_the_adapters_of_a_program(tmp_path, base, layers):
    module = tuned(base, layers_to_transform=layers)
    (node,) = shoal.create_mesh(tmp_path / "mesh", module)
    genesis, anchor, _ = load_genesis(node / "genesis")
    assert genesis.lora is not None
    assert (genesis.lora.rank, genesis.lora.alpha, genesis.lora.layers) == (2, 4, layers)
    # Members with Shoal's own loop train the same tensors.
    config = json.loads((base / "config.json").read_text())
    settings = WorkloadSettings(model=config, lora=genesis.lora, base=str(base))
    own = workload_of(settings).build(0).names_and_shapes()
    shared = {each.name: each.shape for each in genesis.schema.tensors}
    assert list(shared.items()) == own
    assert load_settings(node).train.base == str(base)
    found = shared_tensors(module, shared)
    weights = torch.cat([found[name].detach().flatten() for name in shared])
    torch.testing.assert_close(torch.as_tensor(anchor.to_weights()), weights, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"use_dora": True}, "use_dora = True"),
        ({"bias": "all"}, "bias = 'all'"),
        ({"trainable_token_indices": [1]}, "trainable_token_indices = "),
        ({"target_modules": ".*q_proj"}, "a list of names"),
    ],
)
def test_adapters_that_a_mesh_cannot_share_are_refused(tmp_path, base, settings, why):
    with pytest.raises(ValueError, match=why):
        shoal.create_mesh(tmp_path / "mesh", tuned(base, **settings))
    assert not (tmp_path / "mesh").exists()


def test_saved_adapters_found_the_same_mesh(tmp_path, base):
    module = tuned(base)
    module.save_pretrained(tmp_path / "saved")
    nodes = shoal.create_mesh(tmp_path / "a", module) + shoal.create_mesh(
        tmp_path / "b", tmp_path / "saved"
    )
    live, saved = (load_genesis(node / "genesis")[0] for node in nodes)
    assert (saved.lora, saved.anchor_root) == (live.lora, live.anchor_root)
