"""Structured pruning removes what does nothing, and stays below the size that was asked for."""

import pytest
import torch

from shoal.training.compress.structured import Sizes, choose_sizes, prune
from shoal.training.errors import TrainingError
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from tests.training.compress.models import CONFIG, logits, make, texts


def test_units_that_do_nothing_leave_and_the_model_says_the_same() -> None:
    model = make()
    idle = torch.randperm(96, generator=torch.Generator().manual_seed(2))[:32]
    for number, layer in enumerate(model.module.model.layers):  # type: ignore[union-attr]
        layer.mlp.down_proj.weight.data[:, idle] = 0
        # One group of two heads, another one in each layer.
        layer.self_attn.o_proj.weight.data[:, 32 * number : 32 * (number + 1)] = 0
    sizes = Sizes(hidden=64, neurons=64, groups=1, heads=2)
    tensors = prune(model, CONFIG, sizes, texts())
    small = LanguageModel(build_model(sizes.to_config(CONFIG), seed=1))
    for name, parameter in small.module.named_parameters():
        parameter.data.copy_(tensors[name])
    torch.testing.assert_close(logits(small), logits(model), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("share", [1.0, 0.8, 0.5, 0.3])
def test_the_chosen_sizes_have_at_most_the_parameters_asked_for(share: float) -> None:
    model = make()
    sizes = choose_sizes(model, CONFIG, int(share * model.size))
    size = LanguageModel(build_model(sizes.to_config(CONFIG), seed=0)).size
    assert 0.4 * share * model.size < size <= share * model.size


def test_what_cannot_be_pruned_is_refused() -> None:
    model = make()
    with pytest.raises(TrainingError, match="1,000 parameters is too small"):
        choose_sizes(model, CONFIG, 1000)
    with pytest.raises(TrainingError, match="does not support models of type gpt2"):
        Sizes.from_config({"model_type": "gpt2"})
