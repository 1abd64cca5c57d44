"""Flower's `start_server` and `start_client`, which keep one gRPC stream open for each client.

python -m benchmarks.rounds.with_flower DIRECTORY INDEX [secure]

The server's index follows the last client's.
"""

import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from flwr.client import NumPyClient, start_client
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerConfig, SimpleClientManager, start_server
from flwr.server.strategy import FedAvg

from benchmarks.network import Star
from benchmarks.rivals.places import FLOWER_PORT
from benchmarks.rounds.flower_secagg import MaskingClient, MaskingServer
from benchmarks.rounds.work import MODELS, Weights, Work, outer_step

# The largest that gRPC allows.
MESSAGE_BYTES = 2**31 - 1


class Client(NumPyClient):  # type: ignore[misc]
    """A member."""

    def __init__(self, work: Work) -> None:
        self._work, self._names = work, sorted(MODELS[work.model](work.parameters))

    def fit(self, parameters: list[Any], config: object) -> tuple[list[Any], int, dict[str, Any]]:
        examples = self._work.train(dict(zip(self._names, parameters, strict=True)))
        return parameters, examples, {}


class DiLoCo(FedAvg):  # type: ignore[misc]
    """FedAvg with an outer Nesterov step, which Flower's FedAvgM lacks."""

    def __init__(self, model: Weights, **settings: Any) -> None:
        super().__init__(**settings)
        self._model, self._velocity = model, Weights()

    def aggregate_fit(self, *results: Any) -> tuple[Any, Any]:
        parameters, metrics = super().aggregate_fit(*results)
        mean = dict(zip(self._model, parameters_to_ndarrays(parameters), strict=True))
        model = outer_step(self._model, mean, self._velocity, "diloco")
        return ndarrays_to_parameters([*model.values()]), metrics


def main(directory: Path, index: int, is_secure: bool) -> None:
    """Run a client or the server until the run ends."""
    work = Work(directory, index)
    link = {
        "server_address": f"{Star.address(work.members)}:{FLOWER_PORT}",
        "grpc_max_message_length": MESSAGE_BYTES,
    }
    if index < work.members:
        while "gRPC server running" not in (directory / "server.log").read_text():
            time.sleep(0.05)
        client = Client(work).to_client()
        start_client(**link, client=MaskingClient(client) if is_secure else client, insecure=True)
        return
    kind = FedAvg if work.strategy == "fedavg" else partial(DiLoCo, work.initial_weights())
    strategy = kind(
        fraction_evaluate=0.0,
        min_fit_clients=work.members,
        min_evaluate_clients=0,
        min_available_clients=work.members,
        initial_parameters=ndarrays_to_parameters([*work.initial_weights().values()]),
    )
    parts = {"client_manager": SimpleClientManager(), "strategy": strategy}
    server = MaskingServer(work, **parts) if is_secure else Server(**parts)
    server.set_max_workers(work.settings["flower_threads"])
    start_server(**link, server=server, config=ServerConfig(work.rounds))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:] == ["secure"])
