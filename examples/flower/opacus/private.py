"""DP-SGD with Opacus in a `NumPyClient`, with a mod."""

from typing import Any

import numpy as np
import torch
from flwr.app import Context
from flwr.client import Client, NumPyClient
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import message_size_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp
from opacus import PrivacyEngine
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset


def network_with(weights: list[Any]) -> torch.nn.Module:
    """Return a linear classifier."""
    network = torch.nn.Linear(8, 2)
    network.load_state_dict({"weight": torch.tensor(weights[0]), "bias": torch.tensor(weights[1])})
    return network


class PrivateClient(NumPyClient):
    """Trains for one epoch in each round."""

    def __init__(self, context: Context) -> None:
        rows = torch.tensor(np.loadtxt(context.node_config["data-path"], np.float32, delimiter=","))
        self.x, self.y, self.config = rows[:, :-1], rows[:, -1].long(), context.run_config

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[Any, int, Any]:
        """Return the trained weights."""
        # Only a comparison with another run needs this. Noise from a known seed protects nothing.
        if self.config["repeatable"]:
            torch.manual_seed(config["round"])
        network = network_with(parameters)
        private, optimiser, loader = PrivacyEngine().make_private(
            module=network,
            optimizer=torch.optim.SGD(network.parameters(), 0.5),
            data_loader=DataLoader(TensorDataset(self.x, self.y), batch_size=20),
            noise_multiplier=self.config["noise-multiplier"],
            max_grad_norm=1.0,
        )
        for x, y in loader:
            optimiser.zero_grad()
            cross_entropy(private(x), y).backward()
            optimiser.step()
        return [each.numpy() for each in network.state_dict().values()], len(self.y), {}

    def evaluate(self, parameters: list[Any], config: dict[str, Any]) -> tuple[float, int, Any]:
        """Return the loss and the accuracy."""
        logits = network_with(parameters)(self.x)
        accuracy = (logits.argmax(1) == self.y).float().mean().item()
        return cross_entropy(logits, self.y).item(), len(self.y), {"accuracy": accuracy}


def client_fn(context: Context) -> Client:
    """Return this node's client."""
    return PrivateClient(context).to_client()


def pooled(results: list[tuple[int, dict[str, Any]]]) -> dict[str, float]:
    """Weight the accuracies by the numbers of examples."""
    total = sum(count for count, _ in results)
    return {"accuracy": sum(count * each["accuracy"] for count, each in results) / total}


def server_fn(context: Context) -> ServerAppComponents:
    """Return FedAvg, which saves the model after each round."""
    strategy = FedAvg(
        initial_parameters=ndarrays_to_parameters([np.zeros(it, np.float32) for it in ((2, 8), 2)]),
        on_fit_config_fn=lambda number: {"round": number},
        evaluate_fn=lambda number, weights, config: np.savez(
            context.run_config["output"], *weights
        ),
        evaluate_metrics_aggregation_fn=pooled,
    )
    rounds = ServerConfig(context.run_config["num-server-rounds"])
    return ServerAppComponents(strategy=strategy, config=rounds)


client = ClientApp(client_fn, mods=[message_size_mod])
server = ServerApp(server_fn=server_fn)
