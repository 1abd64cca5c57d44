"""Bagging of boosted trees, whose strategy reads each site's reply."""

import numpy as np
import xgboost
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedXgbBagging

client = ClientApp()
server = ServerApp()


def booster_in(arrays: ArrayRecord) -> xgboost.Booster | None:
    """Return the trees so far."""
    saved = bytearray(arrays["0"].numpy().tobytes())
    return xgboost.Booster(model_file=saved) if saved else None


@client.train()
def train(message: Message, context: Context) -> Message:
    """Reply with one more tree."""
    rows = np.loadtxt(context.node_config["data-path"], delimiter=",")
    settings = {"objective": "binary:logistic", "base_score": 0.5, "eta": 0.1, "nthread": 1}
    settings["max_depth"] = context.run_config["max-depth"]
    data, earlier = (
        xgboost.DMatrix(rows[:, :-1], rows[:, -1]),
        booster_in(message.content["arrays"]),
    )
    booster = xgboost.train(settings, data, 1, xgb_model=earlier)
    tree = booster[booster.num_boosted_rounds() - 1 :].save_raw("json")
    metrics = MetricRecord({"num-examples": len(rows)})
    content = RecordDict(
        {"arrays": ArrayRecord([np.frombuffer(tree, np.uint8)]), "metrics": metrics}
    )
    return Message(content, reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save predictions, which unlike the trees' order do not depend on chance."""
    initial, rounds = ArrayRecord([np.zeros(0, np.uint8)]), context.run_config["num-server-rounds"]
    result = FedXgbBagging(fraction_evaluate=0.0).start(grid, initial, rounds)
    booster, rows = booster_in(result.arrays), np.random.default_rng(0).normal(size=(100, 8))
    assert booster is not None, "it has been trained"
    np.savez(context.run_config["output"], booster.predict(xgboost.DMatrix(rows)))
