"""The loss of long batches, computed for some tokens at a time."""

from typing import Any

import numpy as np
import pytest
import torch

from shoal.training.lm import output_loss
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.packing import Packed, ReplaySpan, SoftLabels
from shoal.training.models.config import IGNORE_INDEX
from shoal.training.models.inspection import output_layer
from tests.training.worker_process import TINY_BERT, TINY_MODEL

CAPPED: dict[str, Any] = {
    "model_type": "gemma2",
    "architectures": ["Gemma2ForCausalLM"],
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "max_position_embeddings": 64,
    "final_logit_softcapping": 30.0,
    # So small that the cap changes the first logits by less than rounding would.
    "initializer_range": 0.002,
}


def windows(seed: int = 0) -> torch.Tensor:
    return torch.randint(0, 256, (4, 33), generator=torch.Generator().manual_seed(seed))


def packed_windows() -> Packed:
    input_ids, labels = windows()[:, :-1], windows()[:, 1:].clone()
    # Other places in each row.
    for row, begin in enumerate((20, 3, 32, 11)):
        labels[row, :begin] = IGNORE_INDEX
        labels[row, begin + 9 :] = IGNORE_INDEX
    positions = torch.arange(32).expand(4, -1)
    return Packed(input_ids, labels, positions, indices=positions)


def loss_and_gradient(model: LanguageModel, batch: Any) -> tuple[float, torch.Tensor]:
    model.gradient.zero_()
    model.module.eval()
    loss = model.loss(batch, np.random.default_rng(0))
    loss.backward()
    return float(loss.detach()), model.gradient.clone()


@pytest.mark.parametrize("at_once", [5, 1000], ids=["few at a time", "all at once"])
@pytest.mark.parametrize(
    ("config", "batch", "alone"),
    [
        (TINY_MODEL, windows(), True),
        (TINY_MODEL, packed_windows(), True),
        (TINY_BERT, windows(), True),
        (CAPPED, windows(), False),
    ],
    ids=["causal", "packed", "masked", "capped"],
)
def test_loss_and_gradients_are_those_of_all_logits(
    config: dict[str, Any], batch: Any, alone: bool, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = LanguageModel(build_model(config, seed=0))
    usual = loss_and_gradient(model, batch)
    monkeypatch.setattr(output_loss, "AT_ONCE", at_once * 256)
    monkeypatch.setattr(output_loss, "TRAINED_TIMES", 1)
    model.chunks_loss = True
    assert model.ends_with_output == alone
    loss, gradient = loss_and_gradient(model, batch)
    assert loss == pytest.approx(usual[0], abs=1e-5)
    torch.testing.assert_close(gradient, usual[1], rtol=1e-4, atol=1e-6)
    # Nothing is computed for gradients that nobody wants.
    monkeypatch.setattr(torch.autograd, "grad", None)
    with torch.no_grad():
        assert float(model.loss(batch, np.random.default_rng(0))) == pytest.approx(loss, abs=1e-5)


@pytest.mark.parametrize(
    "config", [TINY_MODEL, TINY_BERT, CAPPED], ids=["causal", "masked", "capped"]
)
def test_gradients_that_are_added_in_place_are_the_same(config: dict[str, Any]) -> None:
    model = LanguageModel(build_model(config, seed=0))
    usual = loss_and_gradient(model, windows())[1]
    model.add_gradients_in_place()
    made: list[torch.Tensor] = []
    head = output_layer(model.module)
    # Of embeddings that are the output layer too, a step makes a gradient for some rows alone.
    head.weight.register_hook(made.append)
    torch.testing.assert_close(loss_and_gradient(model, windows())[1], usual, rtol=1e-5, atol=1e-7)
    assert not [each for each in made if not each.is_sparse]
    # Measuring changes nothing.
    with torch.no_grad():
        model.loss(windows(), np.random.default_rng(0))
    torch.testing.assert_close(model.gradient, usual, rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize("at_once", [5, 1000], ids=["few at a time", "all at once"])
def test_several_tokens_are_learned_by_their_shares(at_once, monkeypatch):
    monkeypatch.setattr(output_loss, "AT_ONCE", at_once * 256)
    monkeypatch.setattr(output_loss, "TRAINED_TIMES", 1)
    model = LanguageModel(build_model(TINY_MODEL, seed=0))
    model.chunks_loss = True
    batch = packed_windows()
    # Where two tokens may come, they are learned as if each had come in its share of cases.
    one, other = batch.labels.clone(), batch.labels.clone()
    one[1, 5], other[1, 5], one[2, 20], other[2, 20] = 7, 9, 11, 11
    expected = [loss_and_gradient(model, batch._replace(labels=each)) for each in (one, other)]
    # These two input tokens predict the two tokens of the replay data, which begins at index 100.
    indices = torch.zeros_like(batch.indices)
    indices[2, 20], indices[1, 5] = 99, 100
    soft = SoftLabels(torch.tensor([[11, 0], [7, 9]]), torch.tensor([[1.0, 0.0], [0.75, 0.25]]))
    replayed = batch._replace(labels=one, indices=indices, replay=ReplaySpan(100, 0.5, soft))
    loss, gradient = loss_and_gradient(model, replayed)
    assert loss == pytest.approx(0.75 * expected[0][0] + 0.25 * expected[1][0], abs=1e-5)
    mean = 0.75 * expected[0][1] + 0.25 * expected[1][1]
    torch.testing.assert_close(gradient, mean, rtol=1e-4, atol=1e-6)
