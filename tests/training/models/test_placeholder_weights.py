"""Placeholder weights are cheap, but as good as random ones for testing what a model supports."""

import pytest
import torch

from shoal.training.models.build import ModelFactory, seeded
from shoal.training.models.placeholder_weights import PERIOD

SIZES = {"hidden_size": 256, "intermediate_size": 1024, "num_attention_heads": 4}


def built(auto_class, model_type, **options):
    factory = ModelFactory(auto_class, {"model_type": model_type, "num_hidden_layers": 1, **SIZES})
    with seeded(0):
        return factory.new(**options).state_dict()


@pytest.mark.parametrize(
    ("auto_class", "model_type"),
    [("AutoModelForSequenceClassification", "bert"), ("AutoModelForImageClassification", "vit")],
)
def test_placeholders_have_the_scale_and_the_rank_of_random_weights(auto_class, model_type):
    drawn = built(auto_class, model_type)
    placeholders = built(auto_class, model_type, is_placeholder=True)
    large = [name for name, each in drawn.items() if each.numel() > PERIOD]
    assert large and placeholders.keys() == drawn.keys()
    for name in large:
        values, matrix = placeholders[name].flatten(), placeholders[name].flatten(1)[:1024]
        assert float(values.std()) == pytest.approx(float(drawn[name].std()), rel=0.05)
        assert torch.linalg.matrix_rank(matrix) > 0.9 * min(matrix.shape)


def test_only_placeholders_repeat():
    for is_placeholder in (True, False):
        weights = built("AutoModel", "bert", is_placeholder=is_placeholder)
        values = weights["encoder.layer.0.output.dense.weight"].flatten()
        assert torch.equal(values[PERIOD:], values[:-PERIOD]) == is_placeholder
