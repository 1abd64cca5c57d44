"""Logistic regression with scikit-learn, and a server step with momentum."""

import warnings

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvgM
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    """Continue the fit for a few iterations."""
    rows = np.loadtxt(context.node_config["data-path"], delimiter=",")
    model = LogisticRegression(max_iter=context.run_config["local-iterations"], warm_start=True)
    model.coef_, model.intercept_ = message.content["arrays"].to_numpy_ndarrays()
    with warnings.catch_warnings(action="ignore"):
        model.fit(rows[:, :-1], rows[:, -1])
    loss = log_loss(rows[:, -1], model.predict_proba(rows[:, :-1]))
    metrics = MetricRecord({"log-loss": loss, "num-examples": len(rows)})
    content = RecordDict(
        {"arrays": ArrayRecord([model.coef_, model.intercept_]), "metrics": metrics}
    )
    return Message(content, reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save the model."""
    initial = ArrayRecord([np.zeros((1, 8)), np.zeros(1)])
    strategy = FedAvgM(fraction_evaluate=0.0, server_momentum=0.5)
    result = strategy.start(grid, initial, context.run_config["num-server-rounds"])
    np.savez(context.run_config["output"], *result.arrays.to_numpy_ndarrays())
