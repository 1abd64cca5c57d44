"""Adapters on the top layers, trained on the cached activations of the layers below."""

import json

import numpy as np
import pytest
import torch

from shoal.training.errors import FallbackWarning
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.plan import plan_adapters
from shoal.training.lm.workload import LanguageWorkload
from shoal.training.models.inspection import layers_of
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig, WorkloadSettings
from shoal.training.task import Cursor
from shoal.training.workload import ModelRequest
from tests.architectures.tiny import tiny_config
from tests.training.base_models import adapters_of, write_base
from tests.training.worker_process import TINY_MODEL, tiny_settings

pytest.importorskip("peft", reason="the extra `lora` is not installed")
SEQUENCE = 12
# Conversations of 7 tokens, of which the last 3 are answers, and a text longer than two sequences.
MARKS = np.concatenate([np.tile([FIRST, 0, 0, 0, 1, 1, 1], 4), [FIRST], np.full(29, TARGET)])
MARKS = MARKS.astype(np.uint8)
TOKENS = np.random.default_rng(0).integers(3, 250, len(MARKS)).astype(np.uint16)
CHATS = 28
CORPUS = Corpus("chats", TOKENS, TOKENS[:CHATS], marks=(MARKS, MARKS[:CHATS]))


def tuned(directory, name="llama", layers=(1,), **options):
    """Return a workload, a model with nonzero adapters, and its prepared data."""
    config = tiny_config(name)
    module = write_base(directory, config).module
    table = {"rank": 2, "alpha": 4, "layers": list(layers)}
    request = ModelRequest(base=directory, base_name="tiny", lora=table)
    lora = plan_adapters(request, module, masked=False)
    options = {"sequence": SEQUENCE, "batch": 4, "micro_batch": 2, "eval_batches": 2, **options}
    settings = WorkloadSettings(model=config, lora=lora, base=str(directory), **options)
    workload = LanguageWorkload(settings)
    model = workload.build(seed=0)
    model.flat.add_(0.1 * torch.randn(model.size, generator=torch.Generator().manual_seed(0)))
    return workload, model, workload.prepare(model, CORPUS)


def batch(corpus, step):
    return corpus.batch(Cursor(0, 0, step), batch=4, sequence=SEQUENCE)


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
    _, model, (corpus, *_) = tuned(tmp_path, name)
    assert model.chunks_loss and model.activations is not None
    for step in range(4):
        found = batch(corpus, step)
        for each, usual in zip(
            loss_and_gradient(model, found),
            loss_and_gradient(model, found._replace(windows=None)),
            strict=True,
        ):
            torch.testing.assert_close(each, usual, rtol=1e-4, atol=1e-6)


def test_each_document_runs_through_the_lower_layers_once(tmp_path):
    workload, model, (corpus, *_) = tuned(tmp_path, micro_batch=1)
    counted = []
    next(layers_of(model.module)).self_attn.register_forward_hook(lambda *_: counted.append(1))
    assert model.ends_with_output and model.separates and model.shares_prefixes
    counted.clear()
    for step in range(40):
        model.loss(batch(corpus, step))
    # Four conversations, and a text that fills two sequences and begins a third.
    assert len(counted) == 7
    with model.holding(model.flat):
        cached, uncached = (workload.evaluate(model, each)["loss"] for each in (corpus, CORPUS))
        assert cached == pytest.approx(uncached, rel=1e-5)
        counted.clear()
        workload.evaluate(model, corpus)
    assert not counted


def test_long_documents_are_divided_where_they_fill_a_sequence(tmp_path):
    _, _, (corpus, *_) = tuned(tmp_path)
    found = batch(corpus, 0)
    starts = {tuple(row) for row in found.input_ids[:, :3].tolist()}
    begins = [0, 7, 14, 21, 28, 28 + SEQUENCE, 28 + 2 * SEQUENCE]
    assert starts <= {tuple(TOKENS[begin : begin + 3].tolist()) for begin in begins}


@pytest.mark.parametrize("way", ["shares", "in one row", "checkpointing"])
def test_the_cache_works_with_every_kind_of_step(tmp_path, way):
    _, model, (corpus, *_) = tuned(tmp_path)
    model.chunks_loss = False
    found = batch(corpus, 0)
    usual = loss_and_gradient(model, found._replace(windows=None))
    if way == "in one row":
        model.in_one_row = model.separates
    if way == "checkpointing":
        model.checkpoint_activations()
        model.module.train()
    model.gradient.zero_()
    parts = 2 if way == "shares" else 1
    losses = [model.loss(found, None, part, parts) / parts for part in range(parts)]
    for loss in losses:
        loss.backward()
    torch.testing.assert_close(sum(losses).detach(), usual[0])
    torch.testing.assert_close(model.gradient, usual[1], rtol=1e-4, atol=1e-6)


def test_a_corpus_that_is_too_large_is_not_cached(monkeypatch, tmp_path):
    monkeypatch.setattr("shoal.training.models.activation_cache.BYTES_MAX", 1000)
    with pytest.warns(FallbackWarning, match="cannot be stored"):
        _, model, feed = tuned(tmp_path, token_cache=str(tmp_path / "cache"))
    assert f"GiB on {tmp_path / 'cache'}" in feed.status["lower_layers"]
    assert model.activations is None and feed.data.windows is None


def test_models_that_need_all_layers_are_detected(tmp_path):
    # BLOOM takes no position ids, so packed documents see each other.
    with pytest.warns(FallbackWarning, match="does not support"):
        _, model, feed = tuned(tmp_path / "bloom", "bloom")
    assert model.activations is None and feed.data.windows is None
    assert "does not support the activation cache" in feed.status["lower_layers"]
    _, model, feed = tuned(tmp_path / "all", layers=(0, 1))
    assert model.activations is None and feed.data.windows is None


@pytest.mark.parametrize(("data", "what"), [("chats.jsonl", "once"), ("notes.txt", "boundaries")])
@pytest.mark.filterwarnings("ignore:.*no document boundaries")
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
    assert what in session.status["lower_layers"]
    session.rebase(session.model.flat.clone())
    before = session.evaluate(session.model.flat.clone())["loss"]
    order = RoundOrder(round=1, steps=30, tokens_done=0, tokens_per_step=0)
    session.run_round(order, torch.empty(session.parameters), lambda: None)
    assert session.evaluate(session.model.flat.clone())["loss"] < before - 0.01
    cached = session.evaluate(session.model.flat.clone(), full=True)
    plain = session.evaluate(
        session.model.flat.clone(), session.workload.read(str(tmp_path / data)), full=True
    )
    assert (cached["loss"], cached.count) == pytest.approx((plain["loss"], plain.count), rel=1e-3)
    assert not [each for each in (tmp_path / "cache").glob("*") if each.is_file()]
