"""A ServerApp with any of Flower's strategies that has defaults for its arguments."""

import numpy as np
import torch
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp, strategy
from network.task import new_network

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save the model."""
    torch.manual_seed(0)
    result = getattr(strategy, context.run_config["strategy"])().start(
        grid, ArrayRecord(new_network().state_dict()), context.run_config["num-server-rounds"]
    )
    # In Flower, the mean of BatchNorm's counter may round to 4.999..., and so load as 4.
    kept = (each for name, each in result.arrays.items() if "num_batches_tracked" not in name)
    np.savez(context.run_config["output"], *(each.numpy() for each in kept))
