"""The model card."""

import dataclasses

import pytest
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt

from shoal.node.daemon.model_card import model_card
from shoal.node.storage.genesis import load_genesis
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.privacy.settings import Privacy
from shoal.training.workloads import describe
from tests.node.fake_node import example_reply, example_validation
from tests.support.mesh import create_small_mesh

MARKUP = "`\n---\n# [x](y) <img src=z> | *a*\\"


@pytest.fixture(scope="module")
def genesis(tmp_path_factory):
    (node,) = create_small_mesh(tmp_path_factory.mktemp("card"), nodes=1)
    config = {BUILTIN_TASK: "text-classification", "id2label": {"0": "refund", "1": MARKUP}}
    return dataclasses.replace(
        load_genesis(node / "genesis")[0], model_config=config, workload=describe(config)
    )


@pytest.fixture
def reply():
    reply = example_reply(best_height=2)
    reply.training.unit = "examples"
    reply.validation.MergeFrom(example_validation())
    return reply


def test_the_hub_library_reads_it(genesis, reply):
    card = ModelCard(model_card(genesis, reply, [2700, 900]))
    assert card.data.pipeline_tag == "text-classification"
    results = {each.metric_type: each.metric_value for each in card.data.eval_results}
    assert results == {"loss": 0.5, "accuracy": 0.75}
    for fact in (reply.mesh_id, "3,600 training examples", "400 validation examples from 2 of 4"):
        assert fact in card.text
    assert "did not use differential privacy" in card.text


def test_metrics_of_another_checkpoint_are_not_its_results(genesis, reply):
    reply.best_height = 1
    card = ModelCard(model_card(genesis, reply, [2700, 900]))
    assert not card.data.eval_results and "metrics for checkpoint 2" in card.text


def test_a_regression_model_has_no_labels(genesis, reply):
    assert "Labels:" in model_card(genesis, reply, [1])
    config = {BUILTIN_TASK: "text-regression", "id2label": {"0": "score"}}
    genesis = dataclasses.replace(genesis, model_config=config, workload=describe(config))
    assert "Labels:" not in model_card(genesis, reply, [1])


def test_labels_stay_text_and_no_member_is_named(genesis, reply):
    reply.validation.by_member[1].name = MARKUP
    html = (
        MarkdownIt("commonmark")
        .enable("table")
        .render(ModelCard(model_card(genesis, reply, [1])).text)
    )
    assert html.count("<code>' --- # [x](y) &lt;img src=z&gt; | *a*\\</code>") == 1
    assert not any(tag in html for tag in ("<img", "<a ", "<em>", "<hr"))


def test_a_private_card_has_the_guarantee_and_nothing_computed_from_the_data(genesis, reply):
    text = model_card(dataclasses.replace(genesis, privacy=Privacy(epsilon=3.0)), reply, [2700])
    assert "(3, 1e-05)-differentially private" in text
    assert not any(figure in text for figure in ("0.75", "2,700", "400", "model-index"))


def test_there_is_no_card_before_the_first_checkpoint(genesis, reply):
    del reply.checkpoints[:]
    assert model_card(genesis, reply, [1]) == ""
