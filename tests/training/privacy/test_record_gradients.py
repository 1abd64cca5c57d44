"""Remembered states and classifiers change nothing of what one record can do to a step."""

import numpy as np
import pytest
import torch

from shoal.node.commands.main import main
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.models.open_model import open_kind
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from shoal.training.lm.corpus_activations import remembering
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.privacy.record_gradients import STATES, record_gradients
from shoal.training.privacy.records import by_record
from shoal.training.worker.session import SessionConfig, fresh_model, read_material
from tests.training.base_models import TINY_MODEL, write_base
from tests.training.tasks.test_builtin_tasks import SEE, SORT, TAG, Member
from tests.training.tasks.tiny import COLOURS, examples, init

CLIP = 0.01
PRIVATE = ("--set", "privacy.lot=8", "--set", "privacy.steps=6")


def summed(model, gradients, records=None):
    for group in gradients.groups(np.arange(gradients.count) if records is None else records):
        gradients.add(group)
    found = model.gradient.clone()
    model.gradient.zero_()
    return found


def found_for_text(place, rows, options=""):
    write_base(place / "base", {**TINY_MODEL, "num_hidden_layers": 3})
    lines = (f"{number // 3},note {number**2}" for number in range(rows))
    (place / "rows.csv").write_text("\n".join(("patient,text", *lines)))
    data = f"{place / 'rows.csv'}{options}"
    words = ("init", place / "mesh", "--nodes", 1, "--model", place / "base", "--data", data)
    return main([*map(str, words), "--set", "privacy.epsilon=8"])


def opened(place, sequence):
    """Adapters that have learned something, their text, and the same with remembered states."""
    genesis = load_genesis(place / "mesh/node0/genesis")[0]
    assert [*genesis.lora.layers] == [2]
    config = SessionConfig.from_json(
        worker_configuration(load_settings(place / "mesh/node0"), genesis)
    )
    model, text = fresh_model(config, 0), read_material(config).source
    model.flat.normal_(std=0.1, generator=torch.Generator().manual_seed(0))
    lower = LowerLayers.of(model)
    return model, text, remembering(text, lower, sequence=sequence, at_once=8, directory=place)


def test_init_plans_last_layers_whose_gradients_are_those_of_the_whole_model(tmp_path, capsys):
    assert found_for_text(tmp_path, 200) == 0
    assert "not individual facts" in capsys.readouterr().out
    model, *texts = opened(tmp_path, 32)
    whole, short = (
        summed(model, record_gradients(model, each, CLIP, sequence=32)) for each in texts
    )
    assert float((whole - short).norm() / whole.norm()) < 1e-3


def test_a_record_of_several_long_rows_counts_once_and_sees_no_other(tmp_path):
    assert found_for_text(tmp_path, 600, "?record=patient") == 0
    model, text, remembered = opened(tmp_path, 4)
    gradients = record_gradients(model, remembered, CLIP, sequence=4)
    assert 3 * gradients.count == len(text.owners)
    assert 0 < float(summed(model, gradients, np.array([5])).norm()) <= CLIP * 1.001
    for group in gradients.groups(np.arange(gradients.count)):
        alone = remembered.remembered[0].lower.states(group["shown"])
        rows, asked = (group["asked"] >= 0).nonzero().T
        at = rows, group["where"][rows, asked]
        torch.testing.assert_close(group[STATES][at], alone[at])


def test_nothing_is_founded_on_too_few_records(tmp_path, capsys):
    assert found_for_text(tmp_path, 20) == 2
    assert "cannot learn anything" in capsys.readouterr().err
    assert not (tmp_path / "mesh/node0").exists()


@pytest.mark.parametrize(
    ("name", "task"), [("distilbert", SORT), ("bert", SORT), ("roberta", SORT), ("vit", SEE)]
)
def test_a_classifier_clips_each_example(tmp_path, name, task):
    member = Member(tmp_path, name, task, *PRIVATE, "--labels", ",".join(COLOURS))
    member.train(6)
    assert not member.session.allows(1)
    model, source = member.model, member.session.read(str(tmp_path / "data"))
    model.module.eval()
    expected = torch.zeros_like(model.gradient)
    for each in source.train:
        model.module(**model.task.collate([each]).tensors).loss.backward()
        expected += model.gradient * min(1.0, CLIP / float(model.gradient.norm()))
        model.gradient.zero_()
    found = summed(model, record_gradients(model, source, CLIP, sequence=1))
    assert float((found - expected).norm() / expected.norm()) < 1e-3
    member.says_like(open_kind(member.written(), tmp_path / "base")[1])
    first, *rest = source.train
    assert len(by_record([first, first, *(each._replace(record="Ann") for each in rest)])) == 3


@pytest.mark.parametrize(("task", "said"), [(SORT, "--labels"), (TAG, "cannot be combined")])
def test_what_the_promise_would_not_cover_is_refused(tmp_path, capsys, task, said):
    examples(tmp_path / "data", task)
    assert init(tmp_path, "bert", *PRIVATE) == 2
    assert said in capsys.readouterr().err
