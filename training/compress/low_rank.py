"""Low-rank factorisation: replace an m x n matrix by two, of m x r and r x n.

The factors minimise the error of the layer's output on real text, not the error of W itself. With C
= S Sᵀ the second moments of the input, the squared singular values of W S are each rank's
contribution to the output. One threshold determines the ranks of all matrices: the fraction of its
output that a rank must explain per parameter. A matrix is left as it is if its factors would not be
smaller.

Transformers has no such architecture, so the configuration gets its own model type, which
Transformers rejects, and `build` constructs the module.

Source: Wang et al., SVD-LLM (2024).
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch

from shoal.training.compress.layers import hidden_layers, input_moments
from shoal.training.errors import TrainingError
from shoal.training.models.build import build_model
from shoal.training.models.flat_model import FlatModel

# The model_type of such a configuration, and the key that holds the original type and the ranks.
TYPE, KEY = "shoal_low_rank", "low_rank"
# Added to the diagonal of the moments, relative to its mean, since some inputs are always 0.
DAMPING = 1e-4


class Parts(NamedTuple):
    """W = left @ diag(values) @ right, with the most important ranks first.

    `shares` is each rank's fraction of the output variance.
    """

    left: torch.Tensor
    values: torch.Tensor
    right: torch.Tensor
    shares: torch.Tensor


def factorise(model: FlatModel, parameters: int, batches: Iterable[Any]) -> dict[str, int]:
    """Factorise matrices of `model.module` until about `parameters` remain.

    `batches` is calibration text. Returns the ranks by layer. The FlatModel is invalid afterwards.
    """
    moments = input_moments(model, batches)
    layers = dict(hidden_layers(model.module))
    parts = {name: _split(layer.weight.detach(), moments[name]) for name, layer in layers.items()}
    rest = model.size - sum(layer.weight.numel() for layer in layers.values())
    ranks = choose_ranks(
        {name: each.shares for name, each in parts.items()}, layers, parameters - rest
    )
    replace(model.module, ranks)
    for name, rank in ranks.items():
        left, values, right, _ = parts[name]
        first, second = model.module.get_submodule(name).children()
        # Split the singular values evenly, so that both factors train at the same rate.
        root = values[:rank].sqrt()
        first.weight.data = root[:, None] * right[:rank]
        second.weight.data = left[:, :rank] * root
        if layers[name].bias is not None:
            second.bias.data = layers[name].bias.data
    return ranks


def choose_ranks(
    shares: Mapping[str, torch.Tensor], layers: Mapping[str, torch.nn.Linear], parameters: int
) -> dict[str, int]:
    """Return the ranks of the layers that become smaller, with at most `parameters` in all."""
    worth = {
        name: each / (layers[name].in_features + layers[name].out_features)
        for name, each in shares.items()
    }

    def ranks(least: float) -> dict[str, int]:
        return {name: max(1, int((each > least).sum())) for name, each in worth.items()}

    def is_smaller(name: str, rank: int) -> bool:
        layer = layers[name]
        return rank * (layer.in_features + layer.out_features) < layer.weight.numel()

    def size(least: float) -> int:
        return sum(
            rank * (layers[name].in_features + layers[name].out_features)
            if is_smaller(name, rank)
            else layers[name].weight.numel()
            for name, rank in ranks(least).items()
        )

    thresholds = torch.cat(list(worth.values())).sort().values.tolist()
    at = bisect_left(thresholds, True, key=lambda least: size(least) <= parameters)
    if at == len(thresholds):
        raise TrainingError(
            f"the target of {parameters:,} parameters is too small even for rank 1; choose a "
            "larger size"
        )
    return {name: rank for name, rank in ranks(thresholds[at]).items() if is_smaller(name, rank)}


def configuration(config: Mapping[str, Any], ranks: Mapping[str, int]) -> dict[str, Any]:
    """Return the configuration that `build` reads."""
    return {**config, "model_type": TYPE, KEY: {"of": config["model_type"], "ranks": dict(ranks)}}


def build(config: Mapping[str, Any]) -> torch.nn.Module:
    """Return the model of such a configuration, with arbitrary weights; raises TrainingError."""
    module = build_model(original(config), seed=0)
    replace(module, config[KEY]["ranks"])
    return module


def original(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration before factorisation; raises TrainingError."""
    try:
        of, _ = config[KEY]["of"], dict(config[KEY]["ranks"])
    except (KeyError, TypeError, ValueError):
        raise TrainingError(
            f'the configuration has model_type {TYPE} but no valid "{KEY}" entry; compress the '
            "model again"
        ) from None
    return {**{name: value for name, value in config.items() if name != KEY}, "model_type": of}


def replace(module: torch.nn.Module, ranks: Mapping[str, int]) -> None:
    """Replace linear layers by pairs of new ones, by the layers' names; raises TrainingError."""
    layers = dict(hidden_layers(module))
    for name, rank in ranks.items():
        layer = layers.get(name)
        if layer is None or type(rank) is not int or not 1 <= rank <= min(layer.weight.shape):
            raise TrainingError(
                f"the configuration gives the layer {name:.100} the rank {rank!r:.20}, but the "
                "model has no such layer or the rank is out of range"
            )
        pair = torch.nn.Sequential(
            torch.nn.Linear(layer.in_features, rank, bias=False),
            torch.nn.Linear(rank, layer.out_features, bias=layer.bias is not None),
        )
        module.set_submodule(name, pair.to(layer.weight.device))


def _split(matrix: torch.Tensor, moments: torch.Tensor) -> Parts:
    """Decompose a matrix [outputs, inputs], given the second moments of its inputs."""
    moments = moments.double()
    moments.diagonal().add_(DAMPING * moments.diagonal().mean() + torch.finfo(torch.float32).tiny)
    root = torch.linalg.cholesky(moments)
    left, values, right = torch.linalg.svd(matrix.double() @ root, full_matrices=False)
    right = torch.linalg.solve_triangular(root, right, upper=False, left=False)
    shares = values.square() / values.square().sum()
    return Parts(left.float(), values.float(), right.float(), shares)
