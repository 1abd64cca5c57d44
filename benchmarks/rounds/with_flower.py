"""Flower's `start_server` and `start_client`, which keep one gRPC stream open for each client.

python -m benchmarks.rounds.with_flower DIRECTORY INDEX       # the server's index follows the last
"""

import sys
from pathlib import Path
from typing import Any

from flwr.client import NumPyClient, start_client
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAvg

from benchmarks.rounds.work import Work, initial_weights

ADDRESS = "127.0.0.1:8000"


class Client(NumPyClient):  # type: ignore[misc]
    """A member."""

    def __init__(self, work: Work) -> None:
        self._work = work

    def fit(self, parameters: list[Any], config: object) -> tuple[list[Any], int, dict[str, Any]]:
        examples = self._work.train(dict(zip(("hidden", "output"), parameters, strict=False)))
        return parameters, examples, {}


def main(directory: Path, index: int) -> None:
    """Run a client or the server until the run ends."""
    work = Work(directory, index)
    if index < work.members:
        start_client(server_address=ADDRESS, client=Client(work).to_client(), insecure=True)
        return
    strategy = FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=work.members,
        min_evaluate_clients=0,
        min_available_clients=work.members,
        initial_parameters=ndarrays_to_parameters([*initial_weights(work.parameters).values()]),
    )
    start_server(server_address=ADDRESS, config=ServerConfig(work.rounds), strategy=strategy)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
