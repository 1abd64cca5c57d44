"""Any checkpoint can start a new mesh."""

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file

import shoal
from shoal.cli.main import main
from shoal.node.storage.genesis import load_genesis
from tests.client.models import CLASSIFIER, bert, llama, saved
from tests.node.certified import certified_in
from tests.node.creation.test_user_models import (
    assert_same_function,
    causal,
    with_lora,
)

pytestmark = pytest.mark.filterwarnings("ignore")


def classifier(directory):
    base = saved(directory, bert(transformers.BertForMaskedLM))
    return transformers.BertForSequenceClassification.from_pretrained(base, id2label=CLASSIFIER)


def language_model(directory):
    return causal(saved(directory, llama(max_position_embeddings=64)))


def checkpoint_of(directory, model, **arguments):
    return certified_in(shoal.create_mesh(directory, model, **arguments)[0])


MODELS = {
    "classifier": classifier,
    "adapters": lambda place: with_lora(language_model(place)),
    "adapters with a head": lambda place: with_lora(classifier(place), task_type="SEQ_CLS"),
}


@pytest.mark.parametrize("name", MODELS)
def test_a_programs_model_continues(tmp_path, name):
    model = MODELS[name](tmp_path)
    second = checkpoint_of(tmp_path / "second", checkpoint_of(tmp_path / "first", model))
    assert_same_function(model, shoal.load(second))


def test_a_built_in_tasks_adapters_continue(tmp_path):
    rows = (f"the {label} tent {n},{label}\n" for n in range(40) for label in CLASSIFIER.values())
    (data := tmp_path / "data.csv").write_text("text,label\n" + "".join(rows))
    base = saved(tmp_path, bert(transformers.BertForMaskedLM))
    options = ["--nodes", "1", "--lora", "--model", str(base), "--data", str(data)]
    assert main(["init", str(tmp_path / "first"), *options]) == 0
    first = certified_in(tmp_path / "first/node0")
    assert_same_function(shoal.load(first), shoal.load(checkpoint_of(tmp_path / "second", first)))


def test_constants_and_local_tensors_stay_so(tmp_path):
    def build():
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
        model.register_buffer("third", torch.tensor(1 / 3, dtype=torch.float64))
        model.register_buffer("order", torch.tensor([2**40, 1]))
        return model

    first = checkpoint_of(tmp_path / "first", build(), local="1")
    second = checkpoint_of(tmp_path / "second", first)
    tensors = [load_file(each / "model.safetensors") for each in (first, second)]
    torch.testing.assert_close(*tensors, atol=0, rtol=0)
    assert tensors[1]["third"].item() == 1 / 3
    assert load_genesis(tmp_path / "second/node0/genesis")[0].model_config["shoal_local"] == ["1"]


def test_a_local_head_is_not_made_up(tmp_path):
    first = checkpoint_of(tmp_path / "first", classifier(tmp_path), local="classifier")
    second = checkpoint_of(tmp_path / "second", first)
    assert "classifier.weight" not in load_file(second / "model.safetensors")


@pytest.mark.slow
def test_shoal_init_trains_a_programs_language_model_itself(tmp_path):
    first = checkpoint_of(tmp_path / "first", saved(tmp_path, llama(max_position_embeddings=64)))
    assert main(["init", str(tmp_path / "second"), "--nodes", "1", "--model", str(first)]) == 0
    assert load_genesis(tmp_path / "second/node0/genesis")[0].workload.generates_text


def test_shoal_init_refers_arrays_to_create_mesh(tmp_path, capsys):
    first = checkpoint_of(tmp_path / "first", {"w": np.ones(2)})
    assert main(["init", str(tmp_path / "second"), "--model", str(first)]) != 0
    assert "shoal.create_mesh" in capsys.readouterr().err
