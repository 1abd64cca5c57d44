"""Adapters of the last layers, over what the layers below them have given before."""

import json

import numpy as np
import pytest
import torch

from shoal.training.lm.corpus import Corpus
from shoal.training.lm.corpus_activations import remembering
from shoal.training.lm.encoding import FIRST, LEARNED
from shoal.training.lm.evaluation import held_out_loss
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.models.adapters import adapted_model
from shoal.training.models.build import hidden_layers
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.sharded_base import layers_of
from shoal.training.worker.session import RoundOrder, SessionConfig, TrainingSession
from tests.node.architectures import CAUSAL, TINY
from tests.training.base_models import adapters_of, write_base
from tests.training.worker_process import TINY_MODEL, tiny_settings

pytest.importorskip("peft", reason="the extra `lora` is not installed")
SEQUENCE = 12
# Conversations of 7 tokens, of which the last 3 are answers, and a text longer than two sequences.
MARKS = np.concatenate([np.tile([FIRST, 0, 0, 0, 1, 1, 1], 4), [FIRST], np.full(29, LEARNED)])
MARKS = MARKS.astype(np.uint8)
TOKENS = np.random.default_rng(0).integers(3, 250, len(MARKS)).astype(np.uint16)
CHATS = 28
CORPUS = Corpus("chats", TOKENS, TOKENS[:CHATS], marks=(MARKS, MARKS[:CHATS]))


def tuned(directory, name="llama", layers=(1,), **changes):
    """A model with adapters that have learned something."""
    config = {"model_type": name, **TINY, **CAUSAL[name][1], **changes}
    config = {key: value for key, value in config.items() if value is not None}
    write_base(directory, config)
    lora = adapters_of(directory, layers=list(layers), target_modules=hidden_layers(config))
    model = FlatModel(adapted_model(config, lora, directory, seed=0, to_train=True))
    model.flat.add_(0.1 * torch.randn(model.size, generator=torch.Generator().manual_seed(0)))
    return model


def remembered(model, **changes):
    lower = LowerLayers.of(model)
    assert lower is not None
    settings = {"sequence": SEQUENCE, "at_once": 2, "directory": None, **changes}
    return remembering(CORPUS, lower, **settings)


def batch(corpus, step):
    return corpus.batch(seed=0, round=0, step=step, batch=4, sequence=SEQUENCE)


def loss_and_gradient(model, windows):
    model.gradient.zero_()
    model.module.eval()
    loss = model.loss(windows)
    loss.backward()
    return loss.detach(), model.gradient.clone()


@pytest.mark.parametrize(
    "name",
    [
        "llama",
        "gpt2",
        "qwen2",
        "gemma",
        "gemma2",
        "gemma3_text",
        "gpt_neox",
        "phi",
        "smollm3",
        "mixtral",
        "starcoder2",
    ],
)
def test_loss_and_gradient_are_those_of_all_layers(tmp_path, name):
    model = tuned(tmp_path, name)
    model.in_parts = True
    corpus = remembered(model)
    for step in range(4):
        found = batch(corpus, step)
        for each, usual in zip(
            loss_and_gradient(model, found),
            loss_and_gradient(model, found._replace(remembered=None)),
            strict=True,
        ):
            torch.testing.assert_close(each, usual, rtol=1e-4, atol=1e-6)


@pytest.fixture
def model(tmp_path):
    return tuned(tmp_path)


@pytest.fixture
def counted(model):
    """How many documents the layer without adapters has seen."""
    seen = []
    layer = next(layers_of(model.module))
    layer.self_attn.register_forward_hook(lambda *_: seen.append(1))
    return seen


def test_each_document_runs_through_the_lower_layers_once(model, counted):
    corpus = remembered(model, at_once=1)
    assert model.separates and model.shares_beginnings
    counted.clear()
    for step in range(40):
        model.loss(batch(corpus, step))
    # Four conversations, and a text that fills two sequences and begins a third.
    assert len(counted) == 7
    size = {"batches": 2, "batch": 4, "sequence": SEQUENCE, "marks": MARKS[:CHATS]}
    remembering_it, usual = (
        held_out_loss(model, model.flat, CORPUS.held_out, text=text, **size)
        for text in (corpus.remembered[1], None)
    )
    assert remembering_it == pytest.approx(usual, rel=1e-5)
    counted.clear()
    held_out_loss(model, model.flat, CORPUS.held_out, text=corpus.remembered[1], **size)
    assert not counted


def test_long_documents_are_divided_where_they_fill_a_sequence(model):
    corpus = remembered(model)
    found = batch(corpus, 0)
    starts = {tuple(row) for row in found.shown[:, :3].tolist()}
    begins = [0, 7, 14, 21, 28, 28 + SEQUENCE, 28 + 2 * SEQUENCE]
    assert starts <= {tuple(TOKENS[begin : begin + 3].tolist()) for begin in begins}


@pytest.mark.parametrize("way", ["shares", "in one row", "checkpointing"])
def test_what_is_remembered_serves_all_ways_to_make_a_step(model, way):
    found = batch(remembered(model), 0)
    usual = loss_and_gradient(model, found._replace(remembered=None))
    if way == "in one row":
        model.in_one_row = model.separates
    if way == "checkpointing":
        model.checkpoint_activations()
        model.module.train()
    model.gradient.zero_()
    parts = 2 if way == "shares" else 1
    losses = [model.share_of_loss(found, None, part, parts) / parts for part in range(parts)]
    for loss in losses:
        loss.backward()
    torch.testing.assert_close(sum(losses).detach(), usual[0])
    torch.testing.assert_close(model.gradient, usual[1], rtol=1e-4, atol=1e-6)


def test_a_text_that_is_too_large_is_not_remembered(model, monkeypatch, tmp_path):
    monkeypatch.setattr("shoal.training.lm.corpus_activations.BYTES_MAX", 1000)
    with pytest.raises(OSError, match="GiB on"):
        remembered(model, directory=tmp_path / "cache")


def test_models_that_need_all_layers_are_found_out(tmp_path):
    # Its positions are counted from the first token of a sequence, whatever it is told.
    assert LowerLayers.of(tuned(tmp_path / "opt", "opt")) is None
    assert LowerLayers.of(tuned(tmp_path / "all", layers=(0, 1))) is None


@pytest.mark.parametrize(("data", "what"), [("chats.jsonl", "once"), ("notes.txt", "boundaries")])
def test_a_session_learns_and_says_what_its_lower_layers_do(tmp_path, data, what):
    config = {**TINY_MODEL, "num_hidden_layers": 2}
    write_base(tmp_path, config)
    rows = [json.dumps({"prompt": f"Is {n} odd?", "completion": "Ahoy!"}) for n in range(30)]
    (tmp_path / data).write_text("\n".join(rows))
    session = TrainingSession(
        SessionConfig.from_json(
            tiny_settings(
                model=config,
                lora=adapters_of(tmp_path, layers=[1]).to_json(),
                base=str(tmp_path),
                data=str(tmp_path / data),
                token_cache=str(tmp_path / "cache"),
            )
        )
    )
    assert what in session.lower_layers
    session.rebase(session.model.flat.clone())
    before = session.evaluate(session.model.flat.clone())["loss"]
    order = RoundOrder(round=1, steps=30, tokens_done=0, tokens_per_step=0)
    session.run_round(order, torch.empty(session.parameters), lambda: None)
    assert session.evaluate(session.model.flat.clone())["loss"] < before - 0.01
    cached = session.evaluate(session.model.flat.clone(), full=True)
    plain = session.evaluate(
        session.model.flat.clone(), session.read(session._config.data), full=True
    )
    assert (cached["loss"], cached.count) == pytest.approx((plain["loss"], plain.count), rel=1e-3)
    assert not [each for each in (tmp_path / "cache").glob("*") if each.is_file()]
