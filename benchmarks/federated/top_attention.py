"""A BERT classifier in which only the top layer's attention and the pooler are trained.

It is small enough for hundreds of simulated members, each with its own optimizer and residual.
The model is a function of one flat vector, and starts from cached activations (activations.py).
"""

from typing import Any

import torch
from torch.nn.functional import layer_norm, linear

from benchmarks.federated.learner import Tensors
from benchmarks.federated.pretrained import TextClassifier, layers_of
from benchmarks.federated.trainer import trainable
from shoal.gossip.schema import ModelSchema, TensorSchema, choose_fraction_bits
from shoal.training.tasks import fixed_head


class TopAttentionClassifier(TextClassifier):
    """Has the fixed output layer of Shoal's classifiers."""

    def build(self) -> Any:
        model = super().build().requires_grad_(False)
        layers_of(model)[-1].attention.requires_grad_()
        # It adds the same number to all scores of a query, so its gradient is zero.
        layers_of(model)[-1].attention.self.key.bias.requires_grad_(False)
        model.base_model.pooler.requires_grad_()
        fixed_head.initialise(model.classifier)
        return model


class FlatClassifier:
    """The logits of a TopAttentionClassifier's model, without dropout."""

    def __init__(self, model: Any) -> None:
        self._model, self._layer = model.eval(), layers_of(model)[-1]
        trained = {name: each.detach() for name, each in trainable(model).items()}
        self.initial = torch.cat([each.flatten() for each in trained.values()])
        self.schema = ModelSchema(
            tuple(
                TensorSchema(name, tuple(each.shape), choose_fraction_bits(float(each.abs().max())))
                for name, each in trained.items()
            )
        )

    def logits(self, weights: torch.Tensor, batch: Tensors) -> torch.Tensor:
        """The classifier reads only the first token, so no other token has a query.

        The key and value projections are then applied once per head instead of once per token,
        which gives the same result several times faster.
        """
        tensors, config = self.schema.tensors, self._model.config
        parts = zip(torch.split(weights, [each.size for each in tensors]), tensors, strict=True)
        query, query_bias, key, value, value_bias, out, out_bias, *norm, pool, pool_bias = (
            part.view(tensor.shape) for part, tensor in parts
        )
        states, heads = batch["activations"], (config.num_attention_heads, -1)
        first = states[:, 0]
        queries = torch.unflatten(linear(first, query, query_bias), 1, heads)
        directions = torch.einsum("bhd,hdw->bhw", queries, torch.unflatten(key, 0, heads))
        scores = directions @ states.mT / queries.shape[-1] ** 0.5
        shares = scores.masked_fill(batch["attention_mask"][:, None] == 0, -torch.inf).softmax(-1)
        mixed = torch.einsum("bhw,hdw->bhd", shares @ states, torch.unflatten(value, 0, heads))
        attended = first + linear(mixed.flatten(1) + value_bias, out, out_bias)
        attended = layer_norm(attended, first.shape[1:], norm[0], norm[1], config.layer_norm_eps)
        hidden = self._layer.output(self._layer.intermediate(attended), attended)
        logits: torch.Tensor = self._model.classifier(linear(hidden, pool, pool_bias).tanh())
        return logits
