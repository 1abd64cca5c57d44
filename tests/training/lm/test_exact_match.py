"""A chat model's exact match is the share of answers that greedy decoding reproduces."""

import numpy as np
import pytest
import torch

from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.validation_text import validation_state
from shoal.training.lm.build import build_model
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.evaluation import every_token
from shoal.training.lm.exact_match import MEAN_TOKENS_MAX, with_exact_match
from shoal.training.lm.model import LanguageModel
from shoal.training.scores import Score, combine, from_totals, totals_of
from tests.training.worker_process import TINY_MODEL


@pytest.fixture
def model():
    return LanguageModel(build_model({**TINY_MODEL, "initializer_range": 0.5}, 0))


def conversation(model, *turns, length=3):
    """Each turn is a question, and the index of a wrong token in its otherwise greedy answer."""
    tokens, marks = [1], [FIRST]
    for question, wrong in turns:
        tokens += question
        marks += [0] * len(question) + [TARGET] * length
        for index in range(length):
            tokens.append(int(model.logits(torch.tensor([tokens]))[0, -1].argmax()))
            tokens[-1] ^= index == wrong
    return tokens, marks


def batches(*documents):
    tokens, marks = map(np.concatenate, zip(*documents, strict=True))
    return [*every_token(tokens.astype(np.uint16), marks.astype(np.uint8), batch=2, sequence=24)]


@pytest.mark.parametrize("layout", [{}, {"shares_prefixes": False}, {"separates": False}])
@pytest.mark.parametrize("chunks_loss", [False, True])
@torch.no_grad()
def test_one_wrong_token_makes_its_answer_wrong(model, monkeypatch, layout, chunks_loss):
    monkeypatch.setattr("shoal.training.lm.model.tokens_at_once", lambda *_: 4)
    vars(model).update(layout, chunks_loss=chunks_loss)
    # With a shared prefix, the answers to the same question follow each other directly.
    same = [conversation(model, ([5, 6, 7], wrong)) for wrong in (None, 0, None, 1, 2, None)]
    data = batches(*same, conversation(model, ([8], 2), ([9, 4], None), ([3], None)))
    score = model.score(data)
    assert (score["exact_match"], score.generated, score.count) == (5 / 9, 9, 27)
    total = sum(float(model.loss(each)) * each.targets for each in data)
    assert score["loss"] == pytest.approx(total / 27, rel=1e-5)


@torch.no_grad()
def test_long_answers_and_plain_text_have_only_a_loss(model):
    long = conversation(model, ([5], None), length=MEAN_TOKENS_MAX + 1)
    plain = [1, 2, 3], [FIRST, TARGET, TARGET]
    assert [*model.score(batches(long))] == [*model.score(batches(plain, plain))] == ["loss"]


def securely_summed(scores):
    one, other = map(totals_of, scores)
    assert [*one] == [*other]
    return from_totals({name: one[name] + other[name] for name in one})


@pytest.mark.parametrize("total", [combine, securely_summed])
def test_members_count_by_their_answers_and_all_must_have_the_metric(total):
    right = with_exact_match(Score({"loss": 1.0}, 6), [True] * 3)
    wrong = with_exact_match(long := Score({"loss": 4.0}, 12), [False])
    assert dict(total([right, wrong])) == {"exact_match": 0.75, "loss": 3.0}
    assert total([right, wrong]).generated == 4
    assert dict(total([right, long])) == {"loss": 3.0}


def test_a_status_says_how_many_answers_were_scored():
    validation = {"height": 8, "full": True, "count": 120, "generated": 60}
    validation |= {"members": 4, "mesh_members": 4}
    reply = StatusReply(validation={**validation, "metrics": [{"name": "loss", "value": 0.25}]})
    assert validation_state(reply).endswith("120 validation tokens from 4 of 4 members")
    reply.validation.metrics.add(name="exact_match", value=0.85)
    assert validation_state(reply).startswith(
        "exact match 0.85, loss 0.25 for checkpoint 8 on 120 validation tokens in 60 answers"
    )
