"""The held-out loss."""

import math

import numpy as np
import pytest
import torch

from shoal.training.errors import TrainingError
from shoal.training.lm.build import build_model
from shoal.training.lm.corpus import Corpus
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import Tokens
from shoal.training.lm.workload import LanguageWorkload
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from tests.training.worker_process import TINY_BERT, TINY_MODEL, tiny_settings


def session_on(tokens, *, batches, batch, sequence=16, model=TINY_MODEL):
    """A session with these validation tokens, whose model has the weights of seed 0."""
    config = SessionConfig.from_json(
        tiny_settings(model=model, seed=0, eval_batches=batches, batch=batch, sequence=sequence)
    )
    return TrainingSession(config, (LanguageWorkload(config), Corpus("test", tokens, tokens)))


def held_out_loss(weights, tokens, **options):
    return session_on(tokens, **options).evaluate(weights)["loss"]


@pytest.fixture(scope="module")
def model() -> LanguageModel:
    return LanguageModel(build_model(TINY_MODEL, seed=0))


def test_a_model_that_knows_nothing_has_the_loss_of_a_fair_guess(model: LanguageModel) -> None:
    tokens: Tokens = np.arange(1000).astype(np.uint8)
    loss = held_out_loss(torch.zeros(model.size), tokens, batches=3, batch=4, sequence=16)
    assert loss == pytest.approx(math.log(256), abs=1e-5)


def test_the_loss_is_the_mean_over_windows_however_they_are_batched(model: LanguageModel) -> None:
    tokens: Tokens = np.random.default_rng(0).integers(0, 256, 17 * 7, dtype=np.uint8)
    losses = [
        held_out_loss(model.flat, tokens, batches=100, batch=batch, sequence=16)
        for batch in (1, 3, 7, 50)
    ]
    windows = torch.from_numpy(tokens.astype(np.int64)).view(7, 17)
    assert losses == pytest.approx([model.loss(windows).item()] * 4, abs=1e-5)


def test_a_masked_model_is_asked_the_same_every_time_however_it_is_batched() -> None:
    masked = LanguageModel(build_model(TINY_BERT, seed=0))
    tokens: Tokens = np.random.default_rng(0).integers(0, 256, 17 * 7, dtype=np.uint8)
    losses = [
        held_out_loss(masked.flat, tokens, model=TINY_BERT, batches=100, batch=batch, sequence=16)
        for batch in (1, 3, 7, 7)
    ]
    assert losses == pytest.approx([losses[0]] * 4, abs=1e-5)


def test_the_number_of_batches_bounds_the_work(model: LanguageModel) -> None:
    # Only the first window of many is read: the text behind it does not matter.
    one: Tokens = np.zeros(10_000, dtype=np.uint8)
    other = one.copy()
    other[9000:] = 7
    losses = {
        held_out_loss(model.flat, tokens, batches=1, batch=1, sequence=16)
        for tokens in (one, other)
    }
    assert len(losses) == 1


def test_the_shortest_text_is_one_window(model: LanguageModel) -> None:
    corpus = Corpus("x", np.zeros(17, np.uint8), np.zeros(17, np.uint8))
    corpus.require(sequence=16, vocabulary_size=256)
    loss = held_out_loss(model.flat, corpus.held_out, batches=8, batch=8, sequence=16)
    assert 4 < loss < 7


def test_broken_weights_are_said_to_be_broken(model: LanguageModel) -> None:
    tokens: Tokens = np.zeros(100, dtype=np.uint8)
    with pytest.raises(TrainingError, match="validation loss is NaN or infinite"):
        held_out_loss(torch.full((model.size,), np.nan), tokens, batches=1, batch=1, sequence=16)


@pytest.mark.parametrize("in_chunks", [False, True])
def test_screening_gets_the_same_loss_and_one_with_own_rates(in_chunks: bool) -> None:
    session = session_on(np.arange(17 * 8, dtype=np.uint8) % 4, batches=4, batch=2, sequence=16)
    session.model.chunks_loss = in_chunks
    loss = session.screening_loss(None, torch.zeros(0), 1)
    assert loss.ordinary == pytest.approx(session.evaluate(session.model.flat)["loss"])
    # A new model guesses among 256 tokens, of which this member has four.
    assert loss.with_own_rates == pytest.approx(math.log(4), abs=0.3)


def test_a_masked_model_is_compared_on_the_same_tokens() -> None:
    masked = LanguageModel(build_model(TINY_BERT, seed=0))
    tokens: Tokens = np.random.default_rng(0).integers(0, 256, 17 * 8, dtype=np.uint8)
    session = session_on(tokens, model=TINY_BERT, batches=4, batch=2)
    once, twice = (session.screen(masked.flat, 1) for _ in range(2))
    assert once == twice


def test_weights_that_a_liar_broke_end_nothing(model: LanguageModel) -> None:
    """Unlike those of a committed model, whose loss has to be a number."""
    tokens: Tokens = np.zeros(100, dtype=np.uint8)
    session = session_on(tokens, batches=2, batch=1)
    own = session.model.flat.clone()
    broken = torch.full((model.size,), math.nan)
    assert math.isnan(session.screen(broken, 1).ordinary)
    assert torch.equal(session.model.flat, own)
