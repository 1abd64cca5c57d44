"""Low-rank factors say what their matrix said, with the ranks that each layer needs."""

import pytest
import torch
from transformers import AutoConfig

from shoal.training.compress import low_rank
from shoal.training.compress.layers import hidden_layers
from shoal.training.errors import TrainingError
from shoal.training.lm.model import LanguageModel
from tests.training.compress.models import CONFIG, logits, make, texts


def test_matrices_of_low_rank_become_factors_of_that_rank() -> None:
    model, random = make(), torch.Generator().manual_seed(3)
    needed = {}
    for number, (name, layer) in enumerate(hidden_layers(model.module)):
        needed[name] = 4 + number % 5
        outputs, inputs = layer.weight.shape
        left, right = (
            torch.randn(size, generator=random) / 3
            for size in ((outputs, needed[name]), (needed[name], inputs))
        )
        layer.weight.data.copy_(left @ right)
    before, size = logits(model), model.size
    ranks = low_rank.factorise(model, size // 2, texts())
    small = LanguageModel(model.module)
    assert small.size <= size // 2
    assert all(ranks[name] >= rank for name, rank in needed.items())
    torch.testing.assert_close(logits(small), before, rtol=1e-3, atol=1e-3)


def test_layers_keep_what_they_need_and_the_rest_is_the_best_of_that_size() -> None:
    model = make()
    before, size = logits(model), model.size
    ranks = low_rank.factorise(model, int(0.8 * size), texts())
    small = LanguageModel(model.module)
    assert 0.75 * size < small.size <= 0.8 * size
    assert len(set(ranks.values())) > 1
    error = (logits(small) - before).square().mean() / before.square().mean()
    assert error < 0.5


def test_a_configuration_brings_the_factors_back_and_only_here() -> None:
    config = low_rank.configuration(CONFIG, {"model.layers.0.mlp.up_proj": 7})
    module = low_rank.build(config)
    pair = module.get_submodule("model.layers.0.mlp.up_proj")
    assert [tuple(each.weight.shape) for each in pair.children()] == [(7, 64), (96, 7)]
    with pytest.raises(ValueError, match="shoal_low_rank"):
        AutoConfig.for_model(**config)


@pytest.mark.parametrize(
    "ranks", [{"lm_head": 3}, {"model.layers.0.mlp.up_proj": 10**9}, {"model.norm": 1}, 5]
)
def test_ranks_that_cannot_be_are_refused(ranks: object) -> None:
    config = {**CONFIG, "model_type": low_rank.TYPE, "low_rank": {"of": "llama", "ranks": ranks}}
    with pytest.raises(TrainingError, match=r"no such layer|no valid .low_rank. entry"):
        low_rank.build(config)
