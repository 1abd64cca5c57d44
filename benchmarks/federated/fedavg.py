"""FedAvg in one process: the clients take turns, and Flower's strategy aggregates their weights."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from benchmarks.federated.learner import Learner, Tensors
from benchmarks.federated.trainer import Trainer, set_weights, trainable
from shoal.aggregation.weighting.batch_sizes import batch_factors


def factors_of(clients: Sequence[Sequence[Tensors]]) -> list[float]:
    """Return the factors that Shoal would apply to the clients' batch sizes."""
    sizes = {b"%d" % index: len(data) for index, data in enumerate(clients)}
    return [*map(float, batch_factors(sizes).values())]


def fedavg(
    learner: Learner,
    model: Any,
    clients: Sequence[Sequence[Tensors]],
    *,
    rate: float,
    server_rate: float,
    seed: int,
    is_damped: bool = False,
    is_proportional: bool = False,
) -> int:
    """Train the model for the learner's epochs; returns the bytes sent to and from the server.

    All clients take part in every round and keep their optimiser state, as Shoal's members do.
    Only trained tensors are sent. The server multiplies the mean update by `server_rate`.
    With `is_proportional`, the clients have Shoal's proportional batches and their weights.
    """
    try:
        from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
        from flwr.server.strategy import FedAvgM
    except ImportError as error:
        raise SystemExit(f"FedAvg needs Flower ({error}); see --help") from None

    steps = learner.local_steps
    factors = factors_of(clients) if is_proportional else [1.0] * len(clients)
    usual = learner.client_batch or learner.batch
    batches = [round(factor * usual) for factor in factors]
    rounds = math.ceil(learner.epochs * sum(map(len, clients)) / (steps * sum(batches)))
    client = partial(Trainer, rate=rate, steps=rounds * steps, is_damped=is_damped)
    trainers = [
        client(replace(learner, batch=batches[index]), model, data, seed=seed + index)
        for index, data in enumerate(clients)
    ]

    def serialised() -> Any:
        return ndarrays_to_parameters([each.detach().numpy() for each in trainable(model).values()])

    def deserialised(parameters: Any) -> Tensors:
        tensors = map(torch.from_numpy, parameters_to_ndarrays(parameters))
        return dict(zip(trainable(model), tensors, strict=True))

    shared, sent = serialised(), 0
    # Without momentum, this is FedAvg with a server learning rate.
    strategy = FedAvgM(
        initial_parameters=shared,
        server_learning_rate=server_rate,
        fit_metrics_aggregation_fn=lambda _: {},
    )
    for number in range(1, rounds + 1):
        weights, replies = deserialised(shared), list[Any]()
        for trainer, data, batch in zip(trainers, clients, batches, strict=True):
            set_weights(model, weights)
            trainer.train(steps)
            size = round(len(data) * math.sqrt(usual / batch))
            reply = FitRes(Status(Code.OK, ""), serialised(), size, {})
            replies.append((None, reply))
            sent += sum(map(len, (*shared.tensors, *reply.parameters.tensors)))
        shared, _ = strategy.aggregate_fit(number, replies, [])
    set_weights(model, deserialised(shared))
    return sent
